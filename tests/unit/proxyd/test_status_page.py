"""The page of the status address: what its JSON says, what its headers allow, and what a browser shows."""

import base64
import hashlib
import json
import re
import subprocess
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import structlog
import trio
from trio.testing import MockClock

from clientctl.client import Client
from clientctl.errors import NotDone
from proxyd import server
from proxyd.monitoring import ProxyMonitoring
from proxyd.options import ProxyConfiguration
from proxyd.pages import status_page
from proxyd.pages.member_reports import ANSWER_S, ASK_AGAIN_S
from proxyd.pages.status_page import StatusPage
from proxyd.proxy import Proxy
from raftd.serving.process.daemon import Daemon
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.pb.rpc_pb2 import NOSPACE, AlarmMember, AlarmResponse, PutRequest, RangeRequest
from raftd.shared.pb.table_pb2 import ReportReply, ServerReport, TableUpdate
from raftd.shared.quorum import Reports
from raftd.shared.settings.configuration import load
from raftd.shared.transport.client.channel import connect
from tests.support.http import get
from tests.support.methods import KV
from tests.support.nodes.growing import growing
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S, until
from tests.unit.proxyd.conftest import Setting
from tests.unit.proxyd.fake_nodes import FakeCluster
from tests.unit.proxyd.running_proxy import cluster_and_proxy


async def status(setting: Setting) -> dict[str, Any]:
    return await StatusPage(setting.proxy).status()


async def states(setting: Setting) -> list[tuple[Any, ...]]:
    members = (await status(setting))["members"]
    return [(it["name"], it["role"], it["state"], it["entries_behind"]) for it in members]


async def test_members_leader_and_lag(autojump_clock: MockClock, setting: Setting) -> None:
    setting.cluster.nodes[2].behind = 0
    setting.cluster.nodes[3].behind = 7
    await trio.sleep(1)
    shown = await status(setting)
    assert (shown["leader"], shown["term"], shown["reason"]) == ("n1", 1, "")
    behind = ("n3", "follower", "behind", 7)
    assert await states(setting) == [("n1", "leader", "healthy", 0), ("n2", "follower", "healthy", 0), behind]
    setting.cluster.nodes[2].leaving = True
    setting.cluster.nodes[3].muted = True
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2)
    await trio.sleep(0.5)
    assert await states(setting) == [
        ("n1", None, "unreachable", None),
        ("n2", "leader", "leaving", None),
        ("n3", "follower", "silent", None),
    ]
    assert (await status(setting))["members"][0]["heard_ago_s"] >= 0.5


async def test_each_members_version_follows_an_upgrade(autojump_clock, setting):
    def run(member, release):
        reply = ReportReply(servers=[{"release": release}]).SerializeToString()
        setting.cluster.nodes[member].unary_replies["Report"] = lambda request: reply

    async def versions():
        return [member["version"] for member in (await page.status())["members"]]

    page = StatusPage(setting.proxy)
    for member, release in enumerate(["0.2.0+aa", "0.1.0+bb", ""], 1):
        run(member, release)
    await trio.sleep(1)
    assert [await versions() for _ in range(3)] == [["0.2.0", "0.1.0", None]] * 3
    assert setting.cluster.nodes[2].unary_calls.count("Report") == 1
    run(2, "0.2.0+aa")
    del setting.cluster.nodes[3].unary_replies["Report"]
    setting.cluster.nodes[3].deaf = True
    await trio.sleep(ASK_AGAIN_S)
    with trio.fail_after(ANSWER_S + 0.1):
        assert await versions() == ["0.2.0", "0.2.0", None]


async def test_a_member_that_is_cut_off_is_not_healthy(autojump_clock: MockClock, setting: Setting) -> None:
    setting.cluster.nodes[2].leader = 0
    await trio.sleep(1)
    assert [state for _, _, state, _ in await states(setting)] == ["healthy", "leaderless", "healthy"]
    families = ProxyMonitoring(setting.proxy, str, bool)._collect()
    (healthy,) = (family for family in families if family.name == "proxyd_node_healthy")
    assert {it.labels["node"]: it.value for it in healthy.samples} == {"n1": 1, "n2": 0, "n3": 1}


async def test_with_users_a_follower_reports_alarms_for_a_leader_that_cannot(
    cluster: FakeCluster, autojump_clock: MockClock
) -> None:
    """Nodes of earlier releases report none."""
    proxy = Proxy([], cluster.dial, structlog.get_logger())
    update = TableUpdate(cluster_id=1, member_id=1, term=1, leader=1, policy=1, members=cluster.members())
    proxy.table.observe(cluster.nodes[1].address, update, trio.current_time())
    assert (await StatusPage(proxy).status())["alarms"] is None
    update.member_id = 2
    update.alarms.raised.add(member_id=3, alarm=NOSPACE)
    proxy.table.observe(cluster.nodes[2].address, update, trio.current_time())
    assert (await StatusPage(proxy).status())["alarms"] == [{"member": "n3", "alarm": "NOSPACE"}]


async def test_a_member_that_has_never_answered(cluster: FakeCluster, autojump_clock: MockClock) -> None:
    proxy = Proxy([], cluster.dial, structlog.get_logger())
    update = TableUpdate(cluster_id=1, member_id=1, term=1, leader=1, members=cluster.members())
    proxy.table.observe(cluster.nodes[1].address, update, trio.current_time())
    shown = (await StatusPage(proxy).status())["members"][2]
    assert (shown["name"], shown["state"], shown["heard_ago_s"]) == ("n3", "unreachable", None)


async def test_without_a_leader(autojump_clock: MockClock, bare: Setting) -> None:
    await until(lambda: len(bare.proxy.endpoints.links) == 3)
    began = trio.current_time()
    shown = await status(bare)
    assert (shown["leader"], shown["alarms"]) == (None, None)
    assert trio.current_time() == began, "nobody is asked for alarms"


async def test_the_quorum_is_judged_as_by_doctor(autojump_clock, setting):
    async def quorum():
        await trio.sleep(0.5)
        found = (await status(setting))["quorum"]
        return found["verdict"], found["answering"], found["remedy"].partition(";")[0]

    assert await quorum() == ("can tolerate 1 more failure", 3, "")
    setting.cluster.nodes[3].muted = True
    assert await quorum() == ("can tolerate 0 more failures", 2, "")
    setting.cluster.elect(0, term=2)
    assert await quorum() == ("has no quorum", 2, "check that the nodes can reach each other's peer ports")
    setting.cluster.nodes[2].kill()
    assert await quorum() == ("has no quorum", 1, "start n2, n3")


async def test_members_that_do_not_answer_do_not_count_although_the_leader_has_not_noticed(
    autojump_clock, setting
):
    report = ReportReply(servers=[{"table": {"leader": 1}, "node": {"entries_behind": {2: 0, 3: 0}}}])
    setting.cluster.nodes[1].unary_replies["Report"] = lambda request: report.SerializeToString()
    for member, verdict in ((3, "can tolerate 0 more failures"), (2, "may have lost its quorum")):
        setting.cluster.nodes[member].kill()
        await trio.sleep(0.5)
        assert (await status(setting))["quorum"]["verdict"] == verdict


@pytest.mark.parametrize("named", list(product((0, 1, 2), repeat=2)))
def test_survivors_that_disagree_about_the_leader_are_electing_one(named):
    """Member 1 is dead, and member 2 is about to succeed it."""
    members = [{"id": member, "name": f"n{member}"} for member in (1, 2, 3)]
    nodes = {
        member: ServerReport(table={"member_id": member, "leader": leader, "members": members})
        for member, leader in zip((2, 3), named, strict=True)
    }
    quorum = status_page._quorum(Reports(nodes))
    assert quorum["is_electing"] == (quorum["tolerated_failures"] < 0)
    del nodes[3]
    assert not status_page._quorum(Reports(nodes))["is_electing"]


def test_a_leader_whose_followers_lag_is_not_taken_for_an_election():
    table = {"member_id": 1, "leader": 1, "members": [{"id": member} for member in (1, 2, 3)]}
    leader = ServerReport(table=table, node={"entries_behind": {2: 10**6, 3: 10**6}})
    quorum = status_page._quorum(Reports({1: leader, 2: ServerReport(table={"member_id": 2, "leader": 1})}))
    assert (quorum["is_electing"], quorum["tolerated_failures"]) == (False, -1)


async def test_a_new_leader_is_not_judged_by_its_report_as_a_follower(autojump_clock, setting):
    as_follower = ReportReply(servers=[{"table": {"leader": 1}, "node": {"last_index": 9}}])
    setting.cluster.nodes[2].unary_replies["Report"] = lambda request: as_follower.SerializeToString()
    page = StatusPage(setting.proxy)
    await page.status()
    setting.cluster.elect(2, term=2)
    await trio.sleep(ASK_AGAIN_S / 2)
    assert (await page.status())["quorum"]["tolerated_failures"] == 1


async def test_failed_calls_have_no_latency_and_no_rate(tmp_path):
    async with a_server(tmp_path, "proxy") as (address, _), connect(address) as channel:

        async def counted():
            shown = json.loads((await get(address, "/status.json")).text)
            writes = shown["counters"]["writes"] + shown["counters"]["commands_executed"]
            return writes, *(durations["counts"][-1] for durations in shown["durations"].values())

        async with Client([address], timeout=BOUND_S) as client:
            await client.put("k", "v")
            before = await counted()
            for _ in range(2):
                for call in (
                    partial(client.put, "k", "v", lease=7),
                    partial(client.get, "k", revision=99),
                    partial(channel.unary, KV["Put"], PutRequest(key=b"k", lease=7)),
                    partial(channel.unary, KV["Range"], RangeRequest(key=b"k", revision=99)),
                ):
                    with pytest.raises((NotDone, Status)):
                        await call()
            assert await counted() == before
            await client.put("k", "v")
            assert (await counted())[0] == before[0] + 1


async def test_alarms_are_the_leaders(autojump_clock: MockClock, setting: Setting) -> None:
    raised = AlarmResponse(alarms=[AlarmMember(memberID=it, alarm=NOSPACE) for it in (0, 3)])
    setting.cluster.nodes[1].unary_replies["Alarm"] = lambda _: raised.SerializeToString()
    assert (await status(setting))["alarms"] == [
        {"member": "the cluster", "alarm": "NOSPACE"},
        {"member": "n3", "alarm": "NOSPACE"},
    ]


async def test_a_leader_that_hangs_does_not_hold_the_page(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.nodes[1].deaf = True
    began = trio.current_time()
    shown = await status(setting)
    assert (shown["alarms"], shown["leader"]) == (None, "n1")
    assert trio.current_time() - began <= ATTEMPT_S / 2


async def test_the_security_policy_allows_only_the_pages_own_content() -> None:
    """Its own style and script run, by their hashes; nothing comes from elsewhere."""
    async with cluster_and_proxy() as (_, proxy):
        page = await get(proxy.monitoring_address, "/")
        answer = await get(proxy.monitoring_address, "/status.json")
    assert page.content_type == "text/html; charset=utf-8"
    policy = dict(it.split(" ", 1) for it in page.headers["content-security-policy"].split("; "))
    assert policy["default-src"] == "'none'"
    for part in ("style", "script"):
        (text,) = re.findall(f"<{part}>(.*?)</{part}>", page.text, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        assert policy[f"{part}-src"] == f"'sha256-{digest}'"
    assert not re.findall(
        r"""(?:src|href)=["'](?!data:|keys"|status")|\son\w+=|innerHTML|\sstyle=""", page.text
    )
    assert (answer.content_type, answer.headers["cache-control"]) == ("application/json", "no-store")
    assert answer.headers["x-content-type-options"] == "nosniff"


async def test_every_call_is_measured() -> None:
    async with cluster_and_proxy() as (_, proxy), connect(proxy.address) as channel:
        for _ in range(2):
            await channel.unary(KV["Range"], RangeRequest(key=b"k"), timeout=BOUND_S)
        await channel.unary(KV["Put"], PutRequest(key=b"k"), timeout=BOUND_S)
        shown = json.loads((await get(proxy.monitoring_address, "/status.json")).text)
        metrics = (await get(proxy.monitoring_address, "/metrics")).text.splitlines()
    counted = {kind: durations["counts"][-1] for kind, durations in shown["durations"].items()}
    assert counted == {"reads": 2, "writes": 1}
    assert "proxyd_read_duration_seconds_count 2.0" in metrics
    assert "proxyd_write_duration_seconds_count 1.0" in metrics


@pytest.mark.needs("chromium")
async def test_a_browser_shows_names_as_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FakeCluster, "naming", "<b>n{}</b>")
    async with cluster_and_proxy() as (cluster, proxy):
        cluster.nodes[3].leaving = True
        await until(lambda: [entry for entry in proxy.log if entry["event"] == "leader changed"])
        browser = ["chromium", "--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={tmp_path}"]
        browser += ["--disable-background-networking", "--virtual-time-budget=1500", "--dump-dom"]
        with trio.fail_after(BOUND_S):
            shown = await trio.run_process(
                [*browser, f"http://{proxy.monitoring_address}/"],
                capture_stdout=True,
                stderr=subprocess.DEVNULL,
            )
    dom = shown.stdout.decode()
    (headline,) = re.findall(r"<h1 .*?>(.*?)</h1>", dom)
    assert headline == "&lt;b&gt;n1&lt;/b&gt; leads, 1 of 3 members not healthy"
    assert dom.count("&lt;b&gt;n2&lt;/b&gt;<small>") == 1
    assert "<b>" not in dom


async def test_an_added_member_is_joining_by_name_until_it_votes(tmp_path: Path) -> None:
    async with growing(tmp_path, 2) as members, trio.open_nursery() as nursery:
        first, second = members.all
        daemon = Daemon({})
        flags = ["--endpoints", first.address, "--listen-addr", "127.0.0.1:0"]
        port = await nursery.start(server.run, load(ProxyConfiguration, "proxyd", "0", "", flags, {}), daemon)

        async def until_shown(*wanted: tuple[str, str]) -> None:
            with trio.fail_after(BOUND_S):
                while True:
                    shown = json.loads((await get(f"127.0.0.1:{port}", "/status.json")).text)["members"]
                    if tuple((it["name"], it["state"]) for it in shown) == wanted:
                        return
                    await trio.sleep(0.02)

        async with Client([f"127.0.0.1:{port}"]) as client:
            added = await client.member_add(second.configuration.peer_urls, name="n2")
        assert added.member.name == "", "etcd's clients take that for a member that has not started"
        await until_shown(("n1", "healthy"), ("n2", "joining"))
        members.start(second)
        await until_shown(("n1", "healthy"), ("n2", "healthy"))
        daemon.shutdown_requested.set()
