"""Tests the network path to a server with a small message, and then with one that spans many packets.

A path with a wrong MTU passes heartbeats and pings, but drops the larger messages that carry data. The first
lost packet stalls its connection permanently, so a probe needs a connection of its own.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final

import trio

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import KIB
from raftd.shared.pb import table_pb2
from raftd.shared.pb.table_pb2 import BrokenPath, PathFault
from raftd.shared.settings.hosts import split_address
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.transport.client.addresses import connect_to_any, resolve

PROBE_BYTES: Final = 12 * KIB
"""More than a jumbo frame, and less than TCP's initial window."""
PROBE_S: Final = 1.5
"""How long a probe may take, with its connection, TLS and two calls."""

COUNTERS: Final = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Counters"]
Echo = Callable[[Any, bytes], Awaitable[object]]
"""Makes a call on a channel whose request and reply carry these bytes."""


async def echo_on_client_port(channel: Any, padding: bytes) -> object:
    return await channel.unary(COUNTERS, table_pb2.CountersRequest(padding=padding))


async def probe_path(
    dialled: AbstractAsyncContextManager[Any], timeout_s: float, echo: Echo = echo_on_client_port
) -> PathFault.ValueType:
    """Return what is wrong with the path of a new channel; `NO_FAULT` is falsy. A refusal of the call counts
    as an answer."""
    # `fault` always holds what to report if the next step fails or times out.
    fault = table_pb2.NO_CONNECTION
    with Timeout(timeout_s), suppress(Status, OSError):
        async with dialled as channel:
            for size in (1, PROBE_BYTES):
                try:
                    await echo(channel, bytes(size))
                except Status as failed:
                    if failed.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED):
                        raise
                fault = table_pb2.NO_FAULT if size == PROBE_BYTES else table_pb2.LOSES_LARGE_MESSAGES
    return fault


async def broken_paths(
    addresses: Mapping[int, str],
    probe: Callable[[int, float], Awaitable[PathFault.ValueType]],
    is_heard: Callable[[int], bool],
) -> list[BrokenPath]:
    """Probe the members at these addresses for a report, and return the paths that do not work. `is_heard`
    returns True if an open connection to a member's address passes small messages."""
    paths = [BrokenPath(member_id=member, address=address) for member, address in addresses.items()]

    async def fill_in(path: BrokenPath) -> None:
        path.fault = await probe(path.member_id, PROBE_S)
        if (
            path.fault == table_pb2.NO_CONNECTION
            and is_heard(path.member_id)
            and await _accepts(path.address)
        ):
            path.fault = table_pb2.LOSES_LARGE_MESSAGES  # the certificates of a TLS handshake are large

    async with trio.open_nursery() as nursery:
        for path in paths:
            nursery.start_soon(fill_in, path)
    return [path for path in paths if path.fault]


async def _accepts(address: str) -> bool:
    """True if a TCP connection to the address can be opened."""
    with Timeout(PROBE_S / 3), suppress(Status, OSError, ValueError):
        _, port = split_address(address)
        await (await connect_to_any(await resolve(address, False), port)).aclose()
        return True
    return False
