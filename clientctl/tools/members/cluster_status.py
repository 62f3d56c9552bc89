"""Collects the reports of a cluster's servers. That needs neither a quorum nor a user."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio

from clientctl.connection.administration import Administration
from clientctl.connection.advertised import ForeignServer, urls_to_cluster
from clientctl.connection.link import LEADER_TABLE
from clientctl.errors import KeyValueError, NotDone
from clientctl.tools.remedies import Place, Remedy
from raftd.shared import errors
from raftd.shared.pb.table_pb2 import ReportRequest, RevocationList, ServerReport
from raftd.shared.quorum import Reports
from raftd.shared.reasons import Reason

REPORT_TIMEOUT_S: Final = 3.0


class Problem(NamedTuple):
    subject: str
    problem: str
    remedy: Remedy

    def __str__(self) -> str:
        return f"{self.problem}; {Place().format(self.remedy)}"


@dataclass
class ClusterStatus(Reports):
    """What the servers have answered, and the `failures` by endpoint."""

    failures: dict[str, KeyValueError] = field(default_factory=dict)
    own_warning: str = ""
    """A warning about the caller's own certificate, or empty."""
    own_lists: Sequence[RevocationList] = ()
    """The CAs' current revocation lists, if the caller has them."""
    is_run_by_hand: bool = field(default=False, kw_only=True)
    """True if the servers are known not to be systemd services."""
    machine_problems: Sequence[Problem] = ()
    """What the caller has found on the machines themselves."""
    machine_summary: str = field(default="", kw_only=True)
    """What the caller adds to the summary about the machines."""
    switched_off: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    """The endpoint of each machine that answers neither SSH nor the cluster, by name; empty for a client
    machine. `machine_problems` has one line for each such machine, and no other problem is reported for
    it."""
    running: Set[str] = frozenset()
    """The names of the nodes whose services the caller has seen running."""
    sources: dict[int, str] = field(default_factory=dict)
    """An endpoint through which each of `nodes` has reported."""
    loses_large_messages: list[str] = field(default_factory=list)
    """The endpoints that answer the caller's small messages only."""
    request: ReportRequest = field(default_factory=ReportRequest)
    foreign_urls: set[str] = field(default_factory=set)
    """The URLs in `failures` that members advertise, but that lead from this machine to another cluster."""

    def add(self, endpoint: str, reports: Iterable[ServerReport]) -> None:
        for report in reports:
            if report.table.member_id:
                self.nodes[report.table.member_id] = report
                self.sources[report.table.member_id] = endpoint
            else:
                self.proxies[endpoint] = report

    def unheard_urls(self) -> Sequence[str]:
        """Return an endpoint for each member that has not reported."""
        urls = [
            url for member in self.members if member.id not in self.nodes for url in member.client_urls[:1]
        ]
        return urls_to_cluster(urls, self._newest_table().cluster_id)

    def is_running(self, member_id: int) -> bool:
        """True if the member has answered, or another one is in contact with it."""
        return member_id in self.nodes or any(
            member_id == report.table.leader or member_id in report.node.entries_behind
            for report in self.nodes.values()
        )

    def is_foreign(self, name: str) -> bool:
        """True if a node of another cluster answers in the place of this one."""
        return any(
            report.node.absent.get(name, 0) not in (0, report.table.cluster_id)
            for report in self.nodes.values()
        )

    def servers(self) -> Iterator[tuple[str, ServerReport]]:
        yield from sorted(
            ((self.name_of(member), report) for member, report in self.nodes.items()), key=_by_name
        )
        for endpoint, proxy_report in sorted(self.proxies.items(), key=_by_name):
            for report in sorted(
                [proxy_report, *proxy_report.siblings], key=lambda report: report.listen_address
            ):
                which = f" ({report.listen_address})" if proxy_report.siblings else ""
                yield f"proxy {endpoint}{which}", report


async def fetch_cluster_status(
    client: Administration,
    others: Sequence[str] = (),
    revisions: Sequence[int] = (),
    *,
    probes_paths: bool = False,
    waits_for_down_servers: bool = True,
) -> ClusterStatus:
    """Ask the endpoints, and then the members on which none of them has reported. If that finds no leader,
    ask at the `others` addresses too. The nodes report the times of `revisions`. Without
    `waits_for_down_servers`, it does not wait for a server that is down, and records no failure for it."""
    status = ClusterStatus(request=ReportRequest(revisions=revisions, probes_paths=probes_paths))
    await _ask_all(client, client.endpoints, status, waits_for_down_servers)
    unheard_urls = status.unheard_urls()
    await _ask_all(client, unheard_urls, status, waits_for_down_servers)
    if status.leader is None:
        await _ask_all(
            client, [other for other in others if other not in unheard_urls], status, waits_for_down_servers
        )
    return status


def is_handshake_failure(failure: KeyValueError) -> bool:
    """True if a connection has failed without being refused. Behind a balancer, the next one may work."""
    return errors.root_cause(failure.as_status()).reason is Reason.CONNECTION_FAILED


async def ask_again(client: Administration, status: ClusterStatus) -> None:
    """Retry the endpoints whose handshake has failed. Behind a balancer, the first connection may have
    reached a hung proxyd. The next may reach another proxyd of that machine, which reports the hung one."""
    failures = status.failures
    silent = [
        url
        for url in dict.fromkeys(client.endpoints)
        if url in failures and is_handshake_failure(failures[url])
    ]
    for endpoint in silent:
        del failures[endpoint]
    await _ask_all(client, silent, status)


async def revision_times(client: Administration, revisions: Sequence[int]) -> dict[int, int]:
    """Return when a node first saw each revision, in seconds since 1970, for the revisions that some node
    still remembers."""
    times_s: dict[int, int] = {}
    status = await fetch_cluster_status(client, revisions=revisions, waits_for_down_servers=False)
    for report in status.nodes.values():
        for revision, time_s in report.node.revision_times_s.items():
            times_s[revision] = min(time_s, times_s.get(revision, time_s))
    return times_s


async def _ask_all(
    client: Administration,
    endpoints: Sequence[str],
    status: ClusterStatus,
    waits_for_down_servers: bool = True,
) -> None:
    async def ask(endpoint: str) -> None:
        if waits_for_down_servers or not await client.race.is_down(endpoint):
            await _ask(client, endpoint, status)

    async with trio.open_nursery() as nursery:
        for endpoint in endpoints:
            nursery.start_soon(ask, endpoint)


async def _ask(client: Administration, endpoint: str, status: ClusterStatus) -> None:
    try:
        method = LEADER_TABLE["Report"]
        reply = await client.call_once(method, status.request, endpoint=endpoint, timeout=REPORT_TIMEOUT_S)
        status.add(endpoint, reply.servers)
    except KeyValueError as error:
        if error.code == errors.UNIMPLEMENTED:
            error = NotDone(errors.UNIMPLEMENTED, "it is not a raftd or proxyd server")
        status.failures[endpoint] = error
        if isinstance(error, ForeignServer):
            status.foreign_urls.add(endpoint)
    except ValueError as error:
        status.failures[endpoint] = NotDone(errors.INVALID_ARGUMENT, str(error))


def _by_name(pair: tuple[str, ServerReport]) -> str:
    return pair[0]
