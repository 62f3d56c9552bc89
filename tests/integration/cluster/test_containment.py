"""Only a failure of Raft or of the store ends a server. Every other task and callback is made to fail, in all
members at once, and the cluster must still serve."""

import json
import os
import signal
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import pairwise

import pytest
import structlog
import trio
import trio.testing

from clientctl.client import Client
from clientctl.connection.link import WATCH
from raftd.serving.process import daemon
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2, rpc_pb2, table_pb2
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.tasks import containment
from raftd.shared.tasks.containment import Contained, contained_errors, failing_tasks, supervise
from raftd.shared.tls.loader import load_caller
from raftd.shared.transport.client.channel import connect
from tests.support import http
from tests.support.bugs import Bug, Bugs
from tests.support.nodes.every_call import CALLS, TABLE, made
from tests.support.nodes.serving import serving
from tests.support.nodes.users import responses_until, with_users
from tests.support.tls import client_ports
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import until

pytestmark = pytest.mark.injects_bugs

FATAL = {
    # Raft and the store.
    "raftd/node/node.py:Node.run",
    "raftd/node/node.py:Node._load_log",
    "raftd/shared/tasks/timer.py:Timer.run",
    "raftd/node/applier.py:Applier.run",
    "raftd/node/read_scheduler.py:ReadScheduler._serve_on_worker",
    # The main sequences, which only wait for the order to stop.
    "proxyd/server.py:run",
    "raftd/lifecycle/client_ports.py:ClientPorts.run",
    "raftd/serving/events.py:any_of.<locals>.wait",
}
ESSENTIAL = ("put", "get", "get here", "range", "watch", "lease", "session", "JSON")


@pytest.fixture
def bugs(monkeypatch, cheap_hashes):
    monkeypatch.setattr(containment, "FIRST_BACKOFF_S", 0.001)
    return Bugs(monkeypatch)


async def ask_in_json(address, tls, token, channel):
    ask = partial(http.get, address, tls=tls, **({"authorization": token} if token else {}))
    watch = json.dumps({"create_request": {"key": "aw=="}}).encode()
    try:
        answers = [
            await ask("/v3/kv/range", method="POST", body=b'{"key":"aw=="}'),
            await ask("/v3/watch", method="POST", body=watch, enough=lambda text: "\n" in text),
            await ask("/readyz"),
            await ask("/metrics"),
        ]
    except (OSError, http.h11.RemoteProtocolError, trio.BrokenResourceError) as error:
        raise Status(14, repr(error)) from None
    if any(answer.status != 200 for answer in answers):
        raise Status(14, repr(answers))


def calls_at(name, channel, tls=None, token=""):
    calls = {**CALLS, "JSON": partial(ask_in_json, channel.address, tls, token)}
    return {f"{kind} at {name}": partial(made, call, channel) for kind, call in calls.items()}


@asynccontextmanager
async def cluster_with_users(directory):
    async with with_users(directory, "proxy", 3) as (_, anonymous, tokens):
        metadata, nodes = {"token": tokens["root"]}, anonymous.members.all
        follower, _ = await anonymous.members.followers()
        async with (
            connect(anonymous.address, isolated=True, metadata=metadata) as proxy,
            connect(follower.address, isolated=True, metadata=metadata) as node,
        ):
            calls = calls_at("the proxy", proxy, token=tokens["root"])
            calls |= calls_at("a node", node, token=tokens["root"])
            del calls["session at a node"]  # only the leader takes its commands
            yield [member.node for member in nodes], calls


@asynccontextmanager
async def proxy_with_tls(directory):
    ca = EtcdCa(directory, TOOLS["openssl"])
    ca.issue("app", {"CN": "app"})
    more = ["--audit-log", str(directory / "audit"), "--listen-metrics-urls", "http://127.0.0.1:0"]
    async with client_ports.serving("proxyd", ca, more) as port:
        credentials = load_caller(ca.path, directory / "app.crt", directory / "app.key")
        async with connect(port.address, credentials=credentials, isolated=True) as channel:
            yield [], calls_at("the proxy", channel, port.context("app"))


async def succeeds(call, explain):
    async def attempt():
        failures.append(await call())
        assert failures[-1] is None or "STUCK" not in failures[-1].text, explain
        return failures[-1] is None

    failures = []
    await until(attempt, lambda: f"{explain}: {failures[-1:]}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "folders", "expected"),
    [(cluster_with_users, ("",), 110), (proxy_with_tls, ("raftd/shared/", "raftd/serving/"), 20)],
    ids=["three members with users", "TLS and monitoring"],
)
async def test_servers_outlast_a_bug_in_any_task_or_callback(tmp_path, bugs, setting, folders, expected):
    async with setting(tmp_path) as (nodes, calls):
        for node in nodes:
            faulty = {follow: bugs.faulty(follow) for follow in node.applied}
            node.applied[:] = faulty.values()
            node.rebuilds = {faulty[follow]: rebuild for follow, rebuild in node.rebuilds.items()}
        for bugs.doing, call in calls.items():
            await succeeds(call, f"{bugs.doing}, at first")
        bugs.found.clear()  # some tasks run only at the start
        trio.lowlevel.add_instrument(bugs)
        bugs.doing = ""
        bugs.arm("")
        for bugs.doing, call in calls.items():
            await succeeds(call, "without a bug")
        struck = []
        for name, occasions in sorted(bugs.found.items()):
            if name in FATAL or not name.startswith(folders):
                continue
            before = contained_errors.total()
            bugs.arm(name)
            for occasion in filter(None, occasions):
                if not bugs.has_struck:
                    await calls[occasion]()
            if bugs.has_struck:
                struck.append(name)
                await until(lambda before=before: contained_errors.total() > before, lambda name=name: name)
            bugs.arm("")
            for kind, call in calls.items():
                if kind.partition(" at ")[0] in ESSENTIAL:
                    await succeeds(call, f"{kind}, after a bug in {name}")
        for kind, call in calls.items():
            await succeeds(call, f"{kind}, at the end")
        trio.lowlevel.remove_instrument(bugs)
    assert len(struck) >= expected


@contextmanager
def failing_on_every_entry(node, callback):
    """Replace one of the node's callbacks for applied entries with a bug, keeping its way to recover."""

    def fail(entry, applied):
        raise Bug

    position = node.applied.index(callback)
    node.applied[position] = fail
    if callback in node.rebuilds:
        node.rebuilds[fail] = node.rebuilds[callback]
    yield
    node.applied[position] = callback


async def events_of_an_expiring_key(client, node):
    """Put a key with a lease, let that expire, and return the types of the events that a watch sees."""
    async with client.watch("k") as events:
        put = await client.put("k", "", lease=(await client.lease_grant(600)).ID)
        await until(lambda: node.advance_cluster_time(600_000) or node.revision > put.header.revision)
        return [(await anext(events)).type, (await anext(events)).type]


@pytest.mark.slow
async def test_leases_and_watches_work_despite_a_bug_in_any_callback_for_entries(tmp_path):
    """Each of them misses every entry in turn, in a member that has no other to hand over to."""
    async with serving(tmp_path, 1) as members, Client([members.all[0].address]) as client:
        node = members.all[0].node
        await client.put("k", "")
        for callback in list(node.applied):
            with failing_on_every_entry(node, callback):
                assert await events_of_an_expiring_key(client, node) == [Event.PUT, Event.DELETE], callback


async def test_a_watch_loses_its_permission_despite_a_bug_in_following_the_policy(
    tmp_path, bugs, monkeypatch
):
    async with (
        with_users(tmp_path, "node") as (call, channel, tokens),
        channel.stream(WATCH["Watch"], metadata={"token": tokens["ann"]}) as stream,
    ):
        await stream.send(rpc_pb2.WatchRequest(create_request={"key": b"a/"}))
        await responses_until(stream, lambda response: response.created)
        monkeypatch.setattr(channel.node, "announce", bugs.faulty(channel.node.announce))
        bugs.arm("Node.announce")
        await call("root", auth_pb2.AuthUserRevokeRoleRequest(name="ann", role="a"))
        await responses_until(stream, lambda response: response.canceled)
        assert bugs.has_struck


async def test_a_daemon_outlasts_a_bug_in_its_own_tasks_and_in_a_reload(bugs, nursery):
    process, reloads = daemon.Daemon({"WATCHDOG_USEC": "1000000"}), []
    process.on_reload += [
        partial(trio.to_thread.run_sync, int, "a bug"),
        partial(trio.to_thread.run_sync, reloads.append, 1),
    ]
    started, statuses = trio.Event(), []

    async def main(configuration, process):
        started.set()
        await process.shutdown_requested.wait()
        return daemon.EXIT_OK

    async def run():
        statuses.append(await daemon._run_main(main, None, process, None))

    nursery.start_soon(run)
    await started.wait()
    await trio.testing.wait_all_tasks_blocked()
    bugs.arm("")
    names = [name for name in bugs.found if not name.endswith(":_run_main")]
    assert len(names) >= 5
    for name in names:
        before = contained_errors["task"]
        await until(lambda name=name: bugs.arm(name) or bugs.has_struck)
        await until(lambda before=before: contained_errors["task"] > before)
    os.kill(os.getpid(), signal.SIGHUP)
    await until(lambda: reloads)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await until(lambda: statuses) == [daemon.EXIT_OK]


async def test_a_task_is_restarted_with_a_backoff_and_reported_while_it_keeps_failing(
    autojump_clock, nursery
):
    starts = []

    async def duty():
        starts.append(trio.current_time())
        if len(starts) <= 10:
            raise Bug("a client's secret")
        await trio.sleep_forever()

    with structlog.testing.capture_logs() as log:
        nursery.start_soon(supervise, duty)
        await until(lambda: len(starts) == 2)
        assert not failing_tasks()
        await until(lambda: len(starts) == 11)
    pauses = [round(later - earlier, 1) for earlier, later in pairwise(starts)]
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10, 10, 10]
    assert failing_tasks() == {duty.__qualname__: "Bug"}
    assert [line["task"] for line in log] == [duty.__qualname__] * 10
    await trio.sleep(containment.STABLE_S)
    assert not failing_tasks()


async def test_a_task_that_fails_every_hour_stays_reported(autojump_clock, nursery):
    async def hourly():
        await trio.sleep(3600)
        raise Bug

    nursery.start_soon(supervise, hourly)
    await trio.sleep(3.9 * 3600)
    assert failing_tasks() == {hourly.__qualname__: "Bug"}


@pytest.mark.parametrize("way", ["supervised", "contained"])
async def test_a_bug_during_a_cancellation_hides_neither(way):
    async def fails_when_cancelled():
        try:
            await trio.sleep_forever()
        finally:
            raise Bug

    async def run():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails_when_cancelled)
            await trio.sleep_forever()

    before = contained_errors.total()
    with trio.move_on_after(0) as scope:
        with Contained("connection"):
            await (supervise(run) if way == "supervised" else run())
    assert scope.cancelled_caught
    assert contained_errors.total() == before + 1


@pytest.mark.parametrize("error", [Bug, PermissionError])
async def test_a_duty_that_keeps_failing_is_in_the_report_and_the_metrics(tmp_path, bugs, monkeypatch, error):
    async def run(self):
        raise error

    monkeypatch.setattr("raftd.duties.timer_advice.TimerAdvice.run", run)
    async with serving(tmp_path, 1) as members:
        (member,) = members.all
        await until(failing_tasks)
        (report,) = (await member.call(TABLE["Report"], table_pb2.ReportRequest())).servers
        assert report.failing_tasks == {run.__qualname__: error.__name__}
        metrics = (await http.get(member.address, "/metrics")).text
        assert float(metrics.partition('raftd_unexpected_errors_total{piece="task"} ')[2].split()[0]) >= 3
