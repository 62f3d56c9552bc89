"""`clientctl doctor`: each problem has one line, and real servers report what it needs."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from clientctl.client import Client
from clientctl.errors import NotDone
from clientctl.tools.doctor.cluster import diagnose
from clientctl.tools.members.cluster_status import ClusterStatus, fetch_cluster_status
from clientctl.tools.members.reconciliation import observe, reconcile
from clientctl.tools.remedies import Place
from raftd.core.messages import Heartbeat
from raftd.monitoring.report import growth_per_day
from raftd.node.contradictions import CONTRADICTION_EVENT
from raftd.shared.errors import UNAVAILABLE
from raftd.shared.limits import MIB
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.table_pb2 import NodeReport, RevocationList, ServerReport, TableMember, TableUpdate
from raftd.store import Store
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until


def healthy() -> ClusterStatus:
    members = [TableMember(id=it, name=f"n{it}", client_urls=[f"https://n{it}:2379"]) for it in (1, 2, 3)]
    found = ClusterStatus()
    for number in (0, 1, 2, 3):
        table = TableUpdate(cluster_id=7, member_id=number, leader=1, term=2, members=members)
        node = NodeReport(used_bytes=100 * MIB, headroom_bytes=1000 * MIB) if number else None
        found.add("p:1", [ServerReport(release="0.2.0+1", table=table, node=node, backup_age_ms=1000)])
    found.nodes[1].node.entries_behind.update({2: 0, 3: 0})
    return found


def test_all_is_well() -> None:
    assert diagnose(healthy()) == (
        "3 of 3 voters are healthy: the cluster can tolerate 1 more failure. "
        "Version: 0.2.0 on n1, n2, n3, proxy p:1.",
        1,
        [],
    )


def test_each_servers_version_is_shown_in_a_mixed_cluster():
    found = healthy()
    found.nodes[2].release, found.nodes[3].release = "0.1.0+2", ""
    assert diagnose(found).summary.endswith("Versions: 0.1.0 on n2; 0.2.0 on n1, proxy p:1; unknown on n3.")


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [
        ("not-reloaded", "fix the file"),
        ("authority-expires", "Replace the CAs"),
        ("later", "clientctl setup"),
    ],
)
def test_a_warning_gets_the_remedy_for_its_kind_whatever_its_words(kind, remedy):
    found = healthy()
    found.nodes[2].warnings.append("any words")
    found.nodes[2].warning_kinds.append(kind)
    (problem,) = diagnose(found).problems
    assert remedy in str(problem)


def test_a_failing_task_and_refused_certificates_are_problems():
    found = healthy()
    found.nodes[2].failing_tasks["Leases.run"] = "KeyError"
    found.proxies["p:1"].warnings.append(
        "certificates not reloaded: ca.crt does not contain a PEM certificate"
    )
    found.proxies["p:1"].warning_kinds.append("not-reloaded")
    problems = {problem.problem: problem for problem in diagnose(found).problems}
    assert problems.pop("its background task Leases.run keeps failing with KeyError").subject == "n2"
    ((_, refusal),) = problems.items()
    assert ("ca.crt" in refusal.problem, refusal.remedy.startswith("fix the file")) == (True, True)


def test_a_member_that_is_out_of_space_votes_but_is_not_healthy():
    found = healthy()
    found.nodes[1].table.alarms.raised.add(member_id=2, alarm=rpc_pb2.NOSPACE)
    assert diagnose(found).summary.startswith(
        "2 of 3 voters are healthy: the cluster can tolerate 1 more failure."
    )


@pytest.mark.parametrize(
    ("term", "is_alone", "is_split"), [(2, False, True), (1, True, True), (1, False, False)]
)
def test_two_leaders_are_a_split_unless_one_may_be_deposed(term, is_alone, is_split):
    found = healthy()
    table = found.nodes[2].table
    table.leader, table.term = 2, term
    del table.members[: 2 * is_alone]
    assert any(it.problem.startswith("is split: n1 and n2") for it in diagnose(found).problems) == is_split


@pytest.mark.parametrize(
    ("declared", "differences"),
    [
        ("n1=1 n2=2 n3=3", None),
        ("n1=1 n2=2 n4=4", "n3 is not declared, n4 is not a member"),
        ("n1=1 n2=3 n3=2", "n2 is not at 3, n3 is not at 2"),
    ],
)
def test_the_members_are_compared_with_their_declaration(declared, differences):
    found = healthy()
    for _, server in found.servers():
        for member in server.table.members:
            member.peer_urls.append(str(member.id))
    found.nodes[1].node.declared.update(it.split("=") for it in declared.split())
    problems = [it.problem for it in diagnose(found).problems]
    assert problems == ([f"differs from its declaration: {differences}"] if differences else [])


async def test_a_node_reports_its_declaration_its_disk_and_what_raft_rules_out(tmp_path, monkeypatch):
    async with serving(tmp_path, 2) as members, Client([it.address for it in members.all]) as client:
        leader, (other,) = await members.leader(), await members.followers()
        declared = dict(leader.configuration.members)
        await reconcile(client, declared, timeout_s=BOUND_S)
        raft = leader.node.raft
        with capture_logs() as logs:
            leader.node.receive(other.node.raft.node_id, [Heartbeat(raft.term, 0, 0)])
            await until(lambda: any(it["event"] == CONTRADICTION_EVENT for it in logs))
        monkeypatch.setattr(Store, "commit_began_s", property(lambda _: time.monotonic() - 15))
        found = await fetch_cluster_status(client)
        assert found.has_hung_disk(raft.node_id)
        assert not any(it.is_healthy for it in (await observe(client)).members)
        node = found.nodes[raft.node_id].node
        assert (dict(node.declared), node.contradictions) == (declared, ["second leader in one term"])


async def test_a_trio_that_switches_off_the_fast_event_loop_is_a_problem(tmp_path, monkeypatch):
    async with serving(tmp_path, 1) as members, Client([(await members.leader()).address]) as client:
        for version, count in (("0.35.0", 0), ("0.999.0", 1)):
            monkeypatch.setattr(trio, "__version__", version)
            problems = diagnose(await fetch_cluster_status(client)).problems
            assert sum(problem.problem.endswith(f"Trio {version}") for problem in problems) == count


def report(**fields: object) -> Callable[[ClusterStatus], None]:
    return lambda it: it.nodes[2].node.MergeFrom(NodeReport(**fields))


def down(found: ClusterStatus) -> None:
    del found.nodes[2], found.nodes[1].node.entries_behind[2]
    found.failures["n2:2379"] = NotDone(UNAVAILABLE, "refused")
    found.nodes[1].node.disconnected.append(2)


def cut_off(found: ClusterStatus) -> None:
    del found.nodes[1].node.entries_behind[2]
    found.nodes[2].table.leader = 0
    found.nodes[3].node.disconnected.append(2)


def old_backup(found: ClusterStatus, age_ms: int = 3_600_000) -> None:
    for _, server in found.servers():
        server.backup_age_ms = age_ms


@pytest.mark.parametrize(("report_age_ms", "is_reported"), [(5_000, False), (20_000, True)])
def test_a_good_report_at_a_former_leader_does_not_hide_a_lost_backup(report_age_ms, is_reported):
    found = healthy()
    old_backup(found, 2 * 10**12)
    found.nodes[2].backup_age_ms = found.nodes[2].backup_report_age_ms = report_age_ms
    assert ("backup" in [it.subject for it in diagnose(found).problems]) == is_reported


def revocation_lists(found: ClusterStatus, *issued_s: int) -> None:
    """The proxy has the list of another CA, and that is older."""
    for node, second in zip(found.nodes.values(), issued_s, strict=True):
        node.revocation_lists.add(issuer=b"ours", issued_s=second)
    found.proxies["p:1"].revocation_lists.add(issuer=b"other", issued_s=1)


def test_the_callers_revocation_list_shows_that_all_servers_are_behind():
    revocation_lists(found := healthy(), 5, 5, 5)
    assert not diagnose(found).problems
    found.own_lists = [RevocationList(issuer=b"ours", issued_s=5, entries=1)]
    assert [it.subject for it in diagnose(found).problems] == ["n1", "n2", "n3"]


CASES = {
    "n2: its revocation list is out of date": (lambda it: revocation_lists(it, 6, 5, 6), 1),
    "n2: does not answer": (down, 0),
    "n2: has no data and is waiting to join": (
        lambda it: (down(it), it.nodes[1].node.absent.update(n2=0)),
        0,
    ),
    "n2: belongs to another cluster": (lambda it: (down(it), it.nodes[1].node.absent.update(n2=8)), 0),
    "n4: belongs to another cluster": (report(absent={"n4": 8}), 1),
    "n4: has no data and is waiting to join, but is not a member": (report(absent={"n4": 0}), 1),
    "n2: is cut off": (cut_off, 0),
    "n2: is 5000 entries behind": (lambda it: it.nodes[1].node.entries_behind.update({2: 5000}), 0),
    "n2: has a CORRUPT alarm": (lambda it: it.nodes[1].table.alarms.raised.add(member_id=2, alarm=2), 0),
    "n2: has a NOSPACE alarm": (
        lambda it: it.nodes[1].table.alarms.raised.add(member_id=2, alarm=rpc_pb2.NOSPACE),
        1,
    ),
    "n2: has a hung disk: a sync has been running for 15 s": (report(syncing_ms=15_000), 0),
    "n2: has observed a state that Raft should make impossible (a second leader)": (
        report(contradictions=["a second leader"]),
        1,
    ),
    "n2: is replicating, but": (lambda it: it.nodes.pop(2), 1),
    "n2: cannot reach n3": (report(disconnected=[3]), 1),
    "n2: has a slow disk": (report(sync_us=256_000), 1),
    "n2: is short of memory": (report(short_memory_bytes=1024 * MIB), 1),
    "n2: its election timeout": (report(advised_election_timeout_ms=900), 1),
    "n2: has only 5 MiB": (report(headroom_bytes=5 * MIB), 1),
    "n2: needs 4 MiB more": (report(missing_for_copy_bytes=3 * MIB + 1), 1),
    "n2: is growing by 500 MiB a day, and will be full in 2.0 days": (
        report(growth_bytes_per_day=500 * MIB),
        1,
    ),
    "n2: --initial-cluster does not list n4": (report(unlisted=["n4"]), 1),
    "n2: authority x expires": (
        lambda it: it.nodes[2].MergeFrom(
            ServerReport(warnings=["authority x expires"], warning_kinds=["authority-expires"])
        ),
        1,
    ),
    "this client: certificate": (lambda it: setattr(it, "own_warning", "certificate y expires"), 1),
    "cluster: runs different releases": (lambda it: setattr(it.nodes[2], "release", ""), 1),
    "proxy p:1: does not know of a leader": (lambda it: setattr(it.proxies["p:1"].table, "leader", 0), 1),
    "p:2: does not answer": (lambda it: it.failures.update({"p:2": NotDone(UNAVAILABLE, "refused")}), 1),
    "backup: is lost or damaged": (partial(old_backup, age_ms=1_800_000_000_000), 1),
    "backup: is 60 minutes old": (old_backup, 1),
}


@pytest.mark.parametrize("line", CASES)
def test_a_problem_has_one_line(line: str) -> None:
    harm, tolerated = CASES[line]
    harm(found := healthy())
    diagnosis = diagnose(found)
    lines = [f"{it.subject}: {it.problem}" for it in diagnosis.problems]
    assert diagnosis.tolerated_failures == tolerated
    assert lines[:-1] == ["cluster: can tolerate 0 more failures instead of 1"] * (1 - tolerated)
    assert lines[-1].startswith(line)


def test_forcing_is_not_advised_while_no_node_with_data_answers():
    found = healthy()
    found.nodes.clear()
    found.proxies["p:1"].table.leader = 0
    problems = diagnose(found).problems
    assert [problem.subject for problem in problems] == ["cluster", "n1", "n2", "n3"]
    assert all("systemctl status" in problem.remedy for problem in problems)


def test_a_proxy_of_another_cluster_is_named():
    found = healthy()
    found.proxies["p:1"].table.cluster_id = 8
    ((subject, _, remedy),) = diagnose(found).problems
    assert (subject, "restart 'proxyd*'" in Place().format(remedy)) == ("proxy p:1", True)


def test_a_bulk_load_is_no_trend() -> None:
    assert growth_per_day([(60.0 * it, 1000 * it) for it in range(20)]) == 1000 * 24 * 60
    assert growth_per_day([(60.0 * it, 10**9 * (it > 15)) for it in range(20)]) == 0


@pytest.mark.slow
async def test_servers_report_through_a_proxy_and_without_a_quorum(tmp_path: Path) -> None:
    async with serving(tmp_path, 3, election_timeout_ms=1000) as members, proxy_of(members) as proxy:
        leader, followers = await members.leader(), await members.followers()
        async with Client([proxy]) as client, Client([leader.address]) as direct:
            await client.put("key", "value")
            await until(lambda: all(it.match_index for it in leader.node.raft.status().followers))
            assert "backup" in [it.subject for it in diagnose(await fetch_cluster_status(client)).problems]
            await client.report_backup_age(proxy, 5)
            for asked in (client, direct):
                diagnosis = diagnose(await fetch_cluster_status(asked))
                assert diagnosis.tolerated_failures == 1
                assert "backup" not in [it.subject for it in diagnosis.problems]
            for follower in followers:
                await follower.stop()
            await until(lambda: leader.node.soft_state.leader is None)
            diagnosis = diagnose(await fetch_cluster_status(client), expects_backup=False)
    assert diagnosis.tolerated_failures == -1
    assert {it.subject for it in diagnosis.problems} >= {
        "cluster",
        *(it.configuration.name for it in followers),
    }
