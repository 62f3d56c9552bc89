"""Finds the network paths that do not work, and the members that refuse clients, for `clientctl doctor`."""

from collections.abc import Iterator, Mapping
from typing import Final

import trio

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.administration import Administration
from clientctl.errors import KeyValueError
from clientctl.tools.members.cluster_status import (
    ClusterStatus,
    ask_again,
    fetch_cluster_status,
    is_handshake_failure,
)
from raftd.shared import errors
from raftd.shared.pb import table_pb2
from raftd.shared.transport.client.path_probe import COUNTERS, PROBE_BYTES, PROBE_S

Finding = tuple[str, str, str]
"""A subject, its problem, and the remedy."""

_REMEDIES: Final[Mapping[int, str]] = {
    table_pb2.NO_CONNECTION: "check the firewalls and routes between them, and the MTU if they use TLS",
    table_pb2.LOSES_LARGE_MESSAGES: "lower the MTU of both machines, or allow ICMP on the network",
}


async def fetch_status_with_paths(client: Administration) -> ClusterStatus:
    """Return the cluster's status, after each server and this machine have probed their paths."""
    status = await fetch_cluster_status(client, probes_paths=True)
    await ask_again(client, status)

    async def gets_through(endpoint: str, size: int) -> bool | None:
        """True if a message of `size` bytes reaches the endpoint. None if no connection could be made."""
        request = table_pb2.CountersRequest(padding=bytes(size))
        try:
            await client.call_once(COUNTERS, request, endpoint=endpoint, timeout=2 * PROBE_S)
        except KeyValueError as error:
            if is_handshake_failure(error):
                return None
            return error.code not in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)
        except ValueError:
            return False
        return True

    async def probe(endpoint: str) -> None:
        if await gets_through(endpoint, 1) and await gets_through(endpoint, PROBE_BYTES) is False:
            status.loses_large_messages.append(endpoint)

    async with trio.open_nursery() as nursery:
        for endpoint in {*status.sources.values(), *status.proxies, *status.failures}:
            nursery.start_soon(probe, endpoint)
    return status


def health_condition_in(failure: KeyValueError) -> str:
    """Return the health condition that a member has named when it refused this client, or an empty string for
    any other failure."""
    return errors.root_cause(failure.as_status()).details.get("ailment", "")


def broken_paths(status: ClusterStatus) -> Iterator[Finding]:
    """Yield the paths that fail although the server at their end is serving."""
    for endpoint in sorted(status.loses_large_messages):
        yield _finding("this machine", parse_endpoint(endpoint), table_pb2.LOSES_LARGE_MESSAGES)
    for name, report in status.servers():
        port = "peer" if report.table.member_id else "client"
        for path in report.broken_paths:
            # A member that refuses clients explains a broken path to its client port, but not to its peer
            # port.
            refuses_clients = status.refuses_clients(path.member_id)
            if (refuses_clients and port == "peer") or (
                not refuses_clients and status.is_running(path.member_id)
            ):
                target = f"the {port} port of {status.name_of(path.member_id)}, {path.address}"
                yield _finding(name, target, path.fault)


def has_broken_path(status: ClusterStatus, first: int, second: int) -> bool:
    """True if either node has reported that its path to the other is broken."""
    return any(
        path.member_id == target
        for source, target in ((first, second), (second, first))
        if source in status.nodes
        for path in status.nodes[source].broken_paths
    )


def _finding(source: str, target: str, fault: int) -> Finding:
    if fault == table_pb2.LOSES_LARGE_MESSAGES:
        return source, f"loses large messages, but not small ones, on its path to {target}", _REMEDIES[fault]
    return source, f"cannot connect to {target}", _REMEDIES[table_pb2.NO_CONNECTION]
