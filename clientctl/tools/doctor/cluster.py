"""Finds the problems in the servers' reports, for `clientctl doctor`."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.errors import KeyValueError
from clientctl.tools.backup.times import format_time, now_ms
from clientctl.tools.doctor.broken_paths import broken_paths, has_broken_path, health_condition_in
from clientctl.tools.failures import reason_of
from clientctl.tools.members.cluster_status import ClusterStatus, Problem
from clientctl.tools.members.steps import MemberState
from clientctl.tools.remedies import DELIVER, SETUP, Command, Remedy
from raftd.shared.errors import root_cause
from raftd.shared.limits import BACKUP_REPORT_LASTS_S, MIB
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.table_pb2 import NodeReport, ServerReport, TableMember
from raftd.shared.quorum import LAGGING_ENTRIES, START_ALL, Quorum, how_to_get_a_leader, judge_quorum
from raftd.shared.reasons import Reason, WarningKind
from raftd.shared.settings.installed_version import version_in
from raftd.shared.settings.units import format_duration, format_size

SLOW_SYNC_US: Final = 128_000
"""The first bucket boundary of the nodes' sync histogram above 100 ms, the threshold of the alert
RaftdSlowDisk."""
FULL_WITHIN_DAYS: Final = 14
NEARLY_FULL_SHARE: Final = 0.9
BACKUP_AGE_MAX_MS: Final = 300_000
BACKUP_LOST_MS: Final = 10**12
"""A backup age above this means that the backup cannot be restored. The uploader then reports that it is
complete up to 1970."""


class Diagnosis(NamedTuple):
    summary: str
    tolerated_failures: int
    """How many more voters may fail; -1 if there is no quorum now."""
    problems: list[Problem]


_STOP_FOREIGN_SERVER: Final = (
    'stop the nodes of the cluster that you do not want; see "belongs to another cluster" in the runbook'
)
_CHECK_FAILING_MEMBER: Final = 'check its log, and see the guide "Slow and failing members"'
_READ_UPLOADERS_LOG: Final = "see `sudo journalctl -u raftd-backup` on the uploader's machine"
_RENEW: Final = (
    "run ",
    SETUP,
    " and ",
    DELIVER,
    "; if a timer has failed, `sudo journalctl -u raftd-renewal` on its machine shows why",
)
_CERTIFICATE_REMEDIES: Final = {
    WarningKind.NOT_RELOADED.value: (
        "fix the file before this server restarts; it will be reloaded automatically"
    ),
    WarningKind.CA_EXPIRES.value: 'see "Replace the CAs" in the security reference',
}
_RENEW_EXPIRED: Final = 'renew the certificates; see "certificate has expired" in the runbook'
_NO_NODE: Final = Problem("cluster", "no node is serving: all of them are down or waiting", START_ALL)


def diagnose(status: ClusterStatus, *, expects_backup: bool = True) -> Diagnosis:
    diagnosis = _diagnose(status, expects_backup=expects_backup)
    return diagnosis._replace(summary=diagnosis.summary + status.machine_summary)


def _diagnose(status: ClusterStatus, *, expects_backup: bool) -> Diagnosis:
    problems = [*status.machine_problems, *_endpoint_problems(status)]
    problems += map(Problem._make, broken_paths(status))
    if not status.members and any(map(health_condition_in, status.failures.values())):
        summary = "The other members are serving in its place: give them as --endpoints to check the cluster."
        return Diagnosis(summary, -1, problems)
    if not status.members:
        if not any(map(_is_expiry, status.failures.values())):
            problems.append(_NO_NODE)
        return Diagnosis("The cluster's state is unknown.", -1, problems)
    if mixed := list(_mixed_cluster_problems(status)):
        return Diagnosis("The cluster's state is unknown.", -1, [*problems, *mixed])
    view = status.view
    quorum = judge_quorum(status)
    healthy = [
        voter
        for voter in quorum.voting
        if (voter, rpc_pb2.NOSPACE) not in status.alarms() and not status.health_condition_of(voter)
    ]
    problems += _quorum_problems(status, quorum)
    for member in status.members:
        problems += _member_problems(status, member, view)
    problems += _outsider_problems(status)
    problems += (
        *_contradiction_problems(status),
        *_declaration_problems(status, view),
        *_alarm_problems(status),
    )
    for name, report in status.servers():
        if report.HasField("node"):
            problems += (*_timing_problems(name, report), *_space_problems(name, report.node))
        elif not report.table.member_id and quorum.has_leader and not report.table.leader:
            remedy = (
                "run ",
                DELIVER,
                "; if this persists, check its endpoints and its network path to the nodes",
            )
            problems.append(Problem(name, "does not know of a leader", remedy))
        problems += _certificate_problems(name, report)
        problems += _task_problems(name, report)
        problems += _event_loop_problems(name, report)
    problems += _silent_sibling_problems(status)
    if status.own_warning:
        problems.append(Problem("this client", status.own_warning, _RENEW))
    problems += _revocation_list_problems(status)
    problems += _release_problems(status)
    if expects_backup:
        problems += _backup_problems(status)
    summary = f"{len(healthy)} of {len(quorum.voters)} voters are healthy: the cluster {quorum.verdict}."
    summary += _backup_summary(status) + _plaintext_summary(status) + _versions_summary(status)
    return Diagnosis(summary, quorum.tolerated, problems)


def _versions_summary(status: ClusterStatus) -> str:
    names: defaultdict[str, list[str]] = defaultdict(list)
    for name, report in status.servers():
        runtime = f" ({report.resources.runtime})" if report.resources.runtime else ""
        names[(version_in(report.release) or "unknown") + runtime].append(name)
    versions = "; ".join(f"{version} on {', '.join(servers)}" for version, servers in sorted(names.items()))
    return f" Version{'s' * (len(names) > 1)}: {versions}."


def _latest_backup_report(status: ClusterStatus) -> ServerReport:
    reports = (
        report for _, report in status.servers() if report.backup_oldest_ms or report.backup_space.is_paused
    )
    return min(reports, key=lambda report: report.backup_report_age_ms, default=ServerReport())


def _backup_summary(status: ClusterStatus) -> str:
    report = _latest_backup_report(status)
    if not report.backup_oldest_ms:
        return ""
    text = f" The backup reaches back to {format_time(report.backup_oldest_ms)}."
    space = report.backup_space
    if space.limit_bytes:
        subject = "Its current objects use" if space.keeps_deleted else "It takes"
        text += f" {subject} {format_size(space.size_bytes)} of its limit of {format_size(space.limit_bytes)}"
        text += (
            f", which has shortened its retention to {_retention_text(report)}."
            if space.is_shortened
            else "."
        )
    if space.keeps_deleted:
        text += (
            " The bucket is versioned, and also keeps deleted objects until a lifecycle rule expires them."
        )
    return text


def _retention_text(report: ServerReport) -> str:
    """Return how far back a restore can go, rounded down."""
    age_s = max(0, now_ms() - report.backup_oldest_ms) // 1000
    unit_s = next((unit_s for unit_s in (86_400, 3600, 60) if age_s >= 2 * unit_s), 1)
    return format_duration(age_s - age_s % unit_s or 1)


def _plaintext_summary(status: ClusterStatus) -> str:
    """Return a sentence about --plaintext-networks, if it is used. That is a choice, and not a problem."""
    networks_by_server = {
        name: report.plaintext_networks for name, report in status.servers() if report.plaintext_networks
    }
    networks = dict.fromkeys(
        network for own_networks in networks_by_server.values() for network in own_networks
    )
    # Without the noun, a member with the default name would read "by default".
    servers = f"the server{'s' * (len(networks_by_server) > 1)} {', '.join(networks_by_server)}"
    return f" Plaintext is allowed on {', '.join(networks)}, by {servers}." if networks_by_server else ""


def _endpoint_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yield a problem for each endpoint that failed, unless it belongs to a member or a switched-off machine.
    Those are reported separately."""
    urls = [url for member in status.members for url in member.client_urls]
    reported_separately = {parse_endpoint(url) for url in (*urls, *status.switched_off.values()) if url}
    for endpoint, failure in sorted(status.failures.items()):
        if parse_endpoint(endpoint) in reported_separately:
            continue
        if condition := health_condition_in(failure):
            yield Problem(endpoint, f"{condition}, so it is not serving clients", _CHECK_FAILING_MEMBER)
        else:
            problem = f"does not answer ({reason_of(failure)})"
            remedy = _RENEW_EXPIRED if _is_expiry(failure) else "start it, or correct the endpoints"
            yield Problem(endpoint, problem, remedy)


def _is_expiry(failure: KeyValueError) -> bool:
    return "expired" in root_cause(failure.as_status()).details


def _silent_sibling_problems(status: ClusterStatus) -> Iterator[Problem]:
    for endpoint, report in sorted(status.proxies.items()):
        for address in report.silent_siblings:
            remedy = "if this persists, restart that proxyd, and check its log and the machine's load"
            yield Problem(f"proxy {endpoint} ({address})", "is running, but does not answer", remedy)


def _mixed_cluster_problems(status: ClusterStatus) -> Iterator[Problem]:
    """If the servers have different cluster ids and the nodes agree on one, yield a problem for each server
    with another id. If the nodes disagree too, yield one problem that lists the servers of each cluster."""
    names: defaultdict[int, list[str]] = defaultdict(list)
    for name, report in status.servers():
        table = report.table
        if table.cluster_id:  # `status` knows the member names of only one cluster
            own = (member.name for member in table.members if member.id == table.member_id)
            names[table.cluster_id].append(next(own, name))
    node_cluster_ids = {report.table.cluster_id for report in status.nodes.values()} - {0}
    # Nodes of another cluster are not asked for reports, unless they are among the endpoints.
    are_nodes_foreign = bool(status.foreign_urls) and not status.nodes
    if are_nodes_foreign or (len(names) > 1 and len(node_cluster_ids) == 1):
        remedy = (
            "if the nodes have the right data, run ",
            DELIVER,
            ", or `sudo systemctl restart 'proxyd*'` there",
        )
        for cluster_id in names.keys() - node_cluster_ids:
            for name in names[cluster_id]:
                yield Problem(
                    name, "is still serving a different cluster from the one that the nodes belong to", remedy
                )
    elif len(names) > 1:
        groups = "; ".join(f"{', '.join(servers)} to {cluster_id:x}" for cluster_id, servers in names.items())
        yield Problem("cluster", f"the servers belong to different clusters ({groups})", _STOP_FOREIGN_SERVER)


def _quorum_problems(status: ClusterStatus, quorum: Quorum) -> Iterator[Problem]:
    voters = len(quorum.voters)
    tolerated = quorum.tolerated
    if not status.nodes:
        yield _NO_NODE
    elif not quorum.has_leader:
        remedy = how_to_get_a_leader(status, quorum, status.running)
        yield Problem("cluster", "has no leader, so it cannot accept writes", remedy)
    elif tolerated < (voters - 1) // 2:
        problem = f"can tolerate {max(0, tolerated)} more failures instead of {(voters - 1) // 2}"
        yield Problem(
            "cluster",
            problem,
            "wait for the other members to recover, or repair them, before you restart another one",
        )
    elif voters == 2:
        yield Problem(
            "cluster",
            "has two voters, and will stop if either fails",
            ("add a third node, and run ", DELIVER),
        )


def _how_to_start(status: ClusterStatus, name: str) -> str:
    return "start it" if status.is_run_by_hand else f"on {name}, run `sudo systemctl start raftd@{name}`"


def _member_problems(status: ClusterStatus, member: TableMember, view: NodeReport) -> Iterator[Problem]:
    name = status.name_of(member.id)
    report = status.nodes.get(member.id)
    leader = status.leader
    entries_behind = view.entries_behind.get(member.id)
    if report is None and status.is_foreign(name):
        return  # `_outsider_problems` reports it
    if name in status.switched_off:
        return
    if not member.name:
        remedy: Remedy = (
            _how_to_start(status, name),
            "; or run ",
            Command("member remove", f"{member.id:x}"),
        )
        yield Problem(name, "was added, but has not started", remedy)
    elif member.id in view.joining:
        yield Problem(name, "is joining, and does not vote yet", "wait; if this persists, check its log")
    elif status.refuses_clients(member.id):
        yield Problem(
            name,
            f"{status.health_condition_of(member.id)}, so it is not serving clients",
            _CHECK_FAILING_MEMBER,
        )
    elif report is None and (foreign := status.foreign_urls.intersection(member.client_urls)):
        problem = f"advertises {min(foreign)}, which reaches a different cluster from this machine"
        yield Problem(
            name, problem, "correct its --advertise-client-urls, or list all members in --endpoints"
        )
    elif report is None and status.is_running(member.id):
        ports = ", ".join(map(parse_endpoint, member.client_urls))
        remedy = f"check the network path from this machine to its client port, {ports}, and its certificate"
        yield Problem(name, "is replicating, but does not answer clients", remedy)
    elif report is None:
        yield _silent_member_problem(status, name)
    elif status.has_hung_disk(member.id):
        problem = f"has a hung disk: a sync has been running for {report.node.syncing_ms // 1000} s"
        yield Problem(name, problem, "check its disk; if it has failed, replace the machine")
    elif status.health_condition_of(member.id) and all(
        member.id != alarmed for alarmed, _ in status.alarms()
    ):
        yield Problem(name, status.health_condition_of(member.id), _CHECK_FAILING_MEMBER)
    elif leader is not None and not report.table.leader:
        yield Problem(name, "is cut off from the leader", "check its peer port, peer certificate and clock")
    elif entries_behind is not None and entries_behind >= LAGGING_ENTRIES:
        yield Problem(
            name,
            f"is {entries_behind} entries behind",
            "wait; if this persists, check its disk, CPU and network",
        )
    elif unreachable := [
        status.name_of(peer)
        for peer in report.node.disconnected
        if _is_following(status, peer) and not has_broken_path(status, member.id, peer)
    ]:
        yield Problem(
            name, f"cannot reach {', '.join(unreachable)}", "check the network between their peer ports"
        )
    if report is not None and report.node.unlisted:
        problem = (
            f"--initial-cluster does not list {', '.join(report.node.unlisted)}, so it could form a second "
            "cluster"
        )
        yield Problem(name, problem, 'list all members, or set initial-cluster-state = "existing"')


def _silent_member_problem(status: ClusterStatus, name: str) -> Problem:
    """Return the problem of a member that neither replicates nor answers clients."""
    if any(map(_is_expiry, _failures_of(status, name))):
        return Problem(name, "is running, but a certificate has expired", _RENEW_EXPIRED)
    if not status.nodes:
        remedy = (
            f"on {name}, run `systemctl status raftd@{name}`, which shows what it is waiting for, if it is "
            "running"
        )
        return Problem(name, "does not answer, or is waiting for other nodes", remedy)
    is_waiting_to_join = status.absent().get(name) == 0  # a node without data has the cluster id 0
    if not is_waiting_to_join and name in status.running:
        return Problem(name, "is running, but does not answer", "check its ports and its log")
    if not is_waiting_to_join and _drops_connections(status, name):
        remedy = "start its machine, or allow its ports in the security group or firewall"
        return Problem(name, "does not answer, and does not refuse connections either", remedy)
    if not is_waiting_to_join:
        remedy = (
            f'{_how_to_start(status, name)}; if it does not stay up, see "Main process exited" in the runbook'
        )
        return Problem(name, "does not answer", remedy)
    if status.leader is None:
        return Problem(
            name,
            "has no data and is waiting to join",
            "it will join automatically once the cluster has a leader",
        )
    replace = Command("member replace", name)
    return Problem(
        name,
        "has no data and is waiting to join",
        ("wait until it has replaced its member, or run ", replace),
    )


def _drops_connections(status: ClusterStatus, name: str) -> bool:
    """True if connections to the member's client port are lost, whereas a stopped node's would be refused."""
    return any(failure.reason is Reason.CONNECTION_DROPPED for failure in _failures_of(status, name))


def _failures_of(status: ClusterStatus, name: str) -> list[KeyValueError]:
    urls = {
        parse_endpoint(url) for member in status.members if member.name == name for url in member.client_urls
    }
    return [failure for url, failure in status.failures.items() if parse_endpoint(url) in urls]


def _outsider_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yield the nodes that should be members, but belong to another cluster or wait to be added."""
    members = {status.name_of(member.id) for member in status.members}
    for name, cluster_id in sorted(status.absent().items()):
        if status.is_foreign(name):
            yield Problem(name, f"belongs to another cluster, {cluster_id:x}", _STOP_FOREIGN_SERVER)
        elif name not in members and not cluster_id:
            remedy = ("run ", DELIVER, ", or ", Command("member add", name, "--peer-urls", "URL"))
            yield Problem(name, "has no data and is waiting to join, but is not a member", remedy)


def _contradiction_problems(status: ClusterStatus) -> Iterator[Problem]:
    remedy = (
        'stop the member that is running twice, or from an older copy of its data; see "served apart" in '
        "the runbook"
    )
    leaders = [report.table for member, report in status.nodes.items() if report.table.leader == member]
    # Two leaders are normal if one has been deposed and does not know it yet. But that leader has an earlier
    # term, and is not the only voter of its cluster.
    has_only_voter = any(
        len(table.members) - len(status.nodes[table.member_id].node.learners) == 1 for table in leaders
    )
    if len(leaders) > 1 and (has_only_voter or len({table.term for table in leaders}) < len(leaders)):
        names = " and ".join(sorted(status.name_of(table.member_id) for table in leaders))
        yield Problem("cluster", f"is split: {names} each lead part of it, so writes may be lost", remedy)
    for name, report in status.servers():
        for evidence in report.node.contradictions:
            yield Problem(
                name,
                f"has observed a state that Raft should make impossible ({evidence}), so writes may be lost",
                remedy,
            )


def _declaration_problems(status: ClusterStatus, view: NodeReport) -> Iterator[Problem]:
    members = [MemberState(member.id, member.name, tuple(member.peer_urls)) for member in status.members]
    present = {member.name_among(view.declared): member for member in members}
    differences = [f"{name} is not declared" for name in sorted(present) if name not in view.declared]
    for name, url in sorted(view.declared.items()):
        if name not in present:
            differences.append(f"{name} is not a member")
        elif not present[name].is_at(url):
            differences.append(f"{name} is not at {url}")
    if view.declared and differences:
        problem = f"differs from its declaration: {', '.join(differences)}"
        remedy = (
            "declare the members that you want, using ",
            Command("member apply"),
            ", ",
            DELIVER,
            " or Helm",
        )
        yield Problem("cluster", problem, remedy)


def _is_following(status: ClusterStatus, member_id: int) -> bool:
    """True if the member answers, and is not reported as cut off from the leader."""
    report = status.nodes.get(member_id)
    return report is not None and bool(report.table.leader or status.leader is None)


def _alarm_problems(status: ClusterStatus) -> Iterator[Problem]:
    for member_id, alarm in status.alarms():
        name = status.name_of(member_id) if member_id else "cluster"
        if alarm == rpc_pb2.CORRUPT:
            remedy: Remedy = (
                'wait for it to be repaired; if this persists, see "corrupt cluster" in the runbook'
            )
            yield Problem(name, "has a CORRUPT alarm", remedy)
        else:
            remedy = (
                'delete keys and compact, or enlarge its disk; see "space exceeded" in the runbook'
                if member_id
                else ("run ", Command("alarm disarm"))
            )
            yield Problem(name, "has a NOSPACE alarm, so puts are rejected", remedy)


def _timing_problems(name: str, report: ServerReport) -> Iterator[Problem]:
    node = report.node
    if node.sync_us > SLOW_SYNC_US:
        problem = f"has a slow disk: syncs take up to {node.sync_us // 1000} ms"
        yield Problem(name, problem, "use a faster volume, or keep other programs off it")
    if node.short_memory_bytes:
        sizes = f"{node.used_bytes >> 20} MiB of data, {node.short_memory_bytes >> 20} MiB of memory"
        problem = f"is short of memory, and keeps reading its database from disk ({sizes})"
        yield Problem(name, problem, "add memory, or compact and defragment")
    if node.advised_election_timeout_ms:
        yield Problem(
            name,
            f"its election timeout of {report.table.election_timeout_ms} ms is too short for round trips of "
            f"{node.round_trip_us // 1000} ms and syncs of {node.sync_us // 1000} ms",
            f"set --heartbeat-interval {node.advised_heartbeat_ms} --election-timeout "
            f"{node.advised_election_timeout_ms} on every member",
        )


def _space_problems(name: str, node: NodeReport) -> Iterator[Problem]:
    remedy = "delete keys, shorten --auto-compaction-retention, or enlarge its disk or quota"
    headroom_bytes, daily_growth_bytes = node.headroom_bytes, node.growth_bytes_per_day
    if headroom_bytes <= 0:
        return  # `_alarm_problems` reports it
    if node.used_bytes > NEARLY_FULL_SHARE * (node.used_bytes + headroom_bytes):
        yield Problem(name, f"has only {headroom_bytes // MIB} MiB left for data", remedy)
    elif node.missing_for_copy_bytes:
        lacking = f"needs {node.missing_for_copy_bytes // MIB + 1} MiB more disk space"
        yield Problem(name, f"{lacking} for a backup, or for a snapshot to a new member", remedy)
    elif headroom_bytes < FULL_WITHIN_DAYS * daily_growth_bytes and not node.compacts_when_short:
        yield Problem(
            name,
            f"is growing by {daily_growth_bytes // MIB} MiB a day, and will be full in "
            f"{headroom_bytes / daily_growth_bytes:.1f} days",
            remedy,
        )


def _task_problems(name: str, report: ServerReport) -> Iterator[Problem]:
    for task, error in sorted(report.failing_tasks.items()):
        remedy = 'search its log for "unexpected error", and report the traceback as a bug'
        yield Problem(name, f"its background task {task} keeps failing with {error}", remedy)


def _event_loop_problems(name: str, report: ServerReport) -> Iterator[Problem]:
    if report.untested_trio:
        problem = (
            f"is running without the fast event loop, which was not tested with Trio {report.untested_trio}"
        )
        yield Problem(name, problem, "install the Trio version named in its startup log, and restart it")


def _certificate_problems(name: str, report: ServerReport) -> Iterator[Problem]:
    for warning, kind in zip(report.warnings, report.warning_kinds, strict=False):
        yield Problem(name, warning, _CERTIFICATE_REMEDIES.get(kind, _RENEW))


def _revocation_list_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yield a problem for each server whose revocation list is older than one that another server or the
    caller has from the same CA."""
    newest: dict[bytes, tuple[int, int]] = {}
    server_lists = [version for _, report in status.servers() for version in report.revocation_lists]
    for other in (*status.own_lists, *server_lists):
        newest[other.issuer] = max(newest.get(other.issuer, (0, 0)), (other.issued_s, other.entries))
    for name, report in status.servers():
        if any(
            (version.issued_s, version.entries) < newest[version.issuer]
            for version in report.revocation_lists
        ):
            problem = "its revocation list is out of date, so it may accept revoked certificates"
            yield Problem(name, problem, ("run ", DELIVER, ", or copy the .crl files to it"))


def _release_problems(status: ClusterStatus) -> Iterator[Problem]:
    names: defaultdict[str, list[str]] = defaultdict(list)
    for name, report in status.servers():
        names[report.release or "an earlier one"].append(name)
    if len(names) > 1 or not all(report.release for _, report in status.servers()):
        releases = "; ".join(
            f"{release} on {', '.join(servers)}" for release, servers in sorted(names.items())
        )
        problem = (
            "runs different releases" if len(names) > 1 else "runs a release that cannot be fully checked"
        )
        yield Problem(
            "cluster",
            f"{problem} ({releases})",
            "install one release everywhere, and restart the servers one at a time",
        )


def _backup_problems(status: ClusterStatus) -> Iterator[Problem]:
    reports = [report for _, report in status.servers() if report.HasField("backup_age_ms")]
    # Ignore outdated reports. A server to which the uploader no longer reports, such as a former leader,
    # would not know that the backup has been lost since.
    outdated_ms = (
        min((report.backup_report_age_ms for report in reports), default=0) + BACKUP_REPORT_LASTS_S * 1000
    )
    ages_ms = [report.backup_age_ms for report in reports if report.backup_report_age_ms <= outdated_ms]
    if not ages_ms:
        yield Problem(
            "backup",
            "none is set up, or its uploader has not reported",
            "set one up as described in the backup guide, or give --no-backup; if it is installed as a "
            "service, run `sudo systemctl start raftd-backup` on its machine",
        )
    elif min(ages_ms) > BACKUP_LOST_MS:
        yield Problem("backup", "is lost or damaged, and has not been replaced yet", _READ_UPLOADERS_LOG)
    elif min(ages_ms) > BACKUP_AGE_MAX_MS:
        yield Problem("backup", f"is {min(ages_ms) // 60_000} minutes old", _READ_UPLOADERS_LOG)
    yield from _backup_space_problems(_latest_backup_report(status))


def _backup_space_problems(report: ServerReport) -> Iterator[Problem]:
    space = report.backup_space
    problems = ["has paused for lack of space"] if space.is_paused else []
    remedy = f"free up space or inodes in the location that its log names; {_READ_UPLOADERS_LOG}"
    if missing_bytes := report.backup_missing_bytes:
        problems.append(f"its volume needs {missing_bytes // MIB + 1} MiB more to leave room for a restore")
        remedy = "enlarge the volume, or delete other files there"
    limit_bytes = space.fitting_limit_bytes
    size = f"{limit_bytes // MIB}MiB" if limit_bytes > 100 * MIB else f"{limit_bytes // 1024 + 1}KiB"
    if limit_bytes and not problems:
        yield Problem(
            "backup",
            f"its volume is too small for its size limit of {format_size(space.limit_bytes)}",
            f"enlarge the volume, or set a lower limit, such as `--max-size {size}`; for a delivered "
            f'cluster, set backup-max-size = "{size}" in cluster.toml',
        )
    elif 0 < limit_bytes < space.size_bytes:
        # Appending to a short file needs no free block, unlike an editor or a delivery.
        remedy += (
            f"; or give up the oldest restore points with `--max-size {size}`: for the service, run "
            f"`printf '\\nBACKUP_MAX_SIZE={size}\\n' | sudo tee -a /etc/raftd/backup.env && "
            "sudo systemctl restart raftd-backup` on its machine"
        )
    if problems:
        yield Problem("backup", ", and ".join(problems), remedy)
