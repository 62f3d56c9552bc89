"""Members whose tables do not fit the log: none exits, and no acknowledged write is dropped silently."""

import math
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from clientctl.client import Client
from raftd.core.messages import EntryKind
from raftd.kv.decoded_entry import DecodedEntry
from raftd.node.read import run_read
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import auth_pb2, peer_pb2, rpc_pb2
from raftd.store import NeedsWorker
from tests.support.archives import unpack
from tests.support.methods import KV, MAINTENANCE
from tests.support.nodes.calls import read_until_served, refused
from tests.support.nodes.corruption import PUT, alarms, compare
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

RELEASES = Path(__file__).parents[3] / "releases"
AUTHENTICATE = auth_pb2.DESCRIPTOR.services_by_name["Auth"].methods_by_name["Authenticate"]


@pytest.fixture(autouse=True)
def quick_repairs(monkeypatch):
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 0.02)
    monkeypatch.setattr("raftd.duties.corruption_check.COMPARISON_PAUSES", 0.0)


def skip_entries_with(member, text):
    """Give a member a bug: it does not apply entries that contain `text`."""
    machine = member.node.state_machine
    apply = machine.apply_batch

    def buggy(transaction, batch):
        if len(batch) > 1:
            raise NeedsWorker  # which applies them one by one
        if text in batch[0].entry.payload:
            batch = [DecodedEntry(batch[0].entry._replace(kind=EntryKind.NOOP))]
        return apply(transaction, batch)

    machine.apply_batch = buggy


def is_diverged(member):
    return member.server.duties.alarms.corrupt_alarm.has_diverged


async def write_until(member, condition):
    """Only a leader that knows its revision evaluates writes, and so names that revision in the log."""
    with trio.fail_after(BOUND_S):
        while not condition():
            with suppress(Status):
                await member.put(b"next", b"v")


async def lose_a_write(members):
    """Let all members skip a write that the leader has evaluated."""
    leader = await members.leader()
    for _ in range(3):  # the first writes of a session are not evaluated
        await leader.put(b"first", b"v")
    for member in members.all:
        skip_entries_with(member, b"skipped")
    await leader.put(b"key", b"skipped")


async def disarm(members):
    for member in members.all:
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.DEACTIVATE, alarm=rpc_pb2.CORRUPT)
        assert (await member.call(MAINTENANCE["Alarm"], request)).alarms


@pytest.mark.parametrize("behind", [1, 2], ids=["a minority", "the majority"])
@pytest.mark.slow
async def test_members_that_lack_a_write_get_it_from_one_that_has_it(tmp_path, behind):
    async with serving(tmp_path, 3) as members:
        leader, wrong = await members.leader(), (await members.followers())[:behind]
        before = [member.server for member in wrong]
        for member in wrong:
            skip_entries_with(member, b"skipped")
        await leader.put(b"key", b"skipped")
        await write_until(leader, lambda: all(it.server not in before for it in wrong))
        for member in members.all:
            assert await read_until_served(member, b"key") == b"skipped"


async def test_a_diverged_majority_does_not_outvote_the_member_that_is_right(tmp_path, monkeypatch):
    """Neither after a restart, nor when one of them leads."""
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 3600.0)
    async with serving(tmp_path, 3) as members:
        right, wrong = await members.leader(), await members.followers()
        for member in wrong:
            skip_entries_with(member, b"skipped")
        await right.put(b"key", b"skipped")
        await write_until(right, lambda: all(map(is_diverged, wrong)))
        await wrong[0].stop()
        members.start(wrong[0])
        await wrong[0].process.is_ready.wait()
        target = rpc_pb2.MoveLeaderRequest(targetID=wrong[0].node.raft.node_id)
        leader = await members.leader()
        # A sick member is refused the leadership until the leader knows that the other is sick too.
        await until(lambda: all(it.node.node_id in leader.node.health.conditions() for it in wrong))
        await leader.call(MAINTENANCE["MoveLeader"], target)
        await compare(members)
        assert not right.server.duties.alarms.corrupt_alarm.is_raised
        assert await right.get(b"key") == b"skipped"
        assert await refused(right, KV["Put"], PUT) == (*errors.CORRUPT, Outcome.NOT_DONE)
        for member in wrong:
            assert is_diverged(member)
            with pytest.raises(Status, match="the data of this node differ"):
                await member.get(b"key")


@pytest.mark.slow
async def test_a_member_with_writes_that_the_leader_lacks_keeps_them_and_stops_all_writes(tmp_path):
    async with serving(tmp_path, 3) as members:
        ahead, others = await members.leader(), await members.followers()
        for member in others:
            skip_entries_with(member, b"skipped")
        await ahead.put(b"key", b"skipped")
        target = rpc_pb2.MoveLeaderRequest(targetID=others[0].node.raft.node_id)
        await ahead.call(MAINTENANCE["MoveLeader"], target)
        await write_until(others[0], lambda: others[0].node.gates.is_corrupt)
        await compare(members)
        assert await alarms(others[0]) == {ahead.node.raft.node_id}
        assert await refused(others[0], KV["Put"], PUT) == (*errors.CORRUPT, Outcome.NOT_DONE)
        assert await ahead.get(b"key") == b"skipped"


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("size", [1, 3])
async def test_if_all_members_lack_a_write_the_operator_decides(tmp_path, size):
    async with serving(tmp_path, size) as members:
        leader = await members.leader()
        await leader.put(b"first", b"v")
        for member in members.all:
            skip_entries_with(member, b"skipped")
        await leader.put(b"key", b"skipped")
        await write_until(leader, lambda: all(map(is_diverged, members.all)))
        await compare(members)
        await until(lambda: len(leader.server.duties.alarms.corrupt()) == size)
        assert await refused(leader, KV["Put"], PUT) == (*errors.CORRUPT, Outcome.NOT_DONE)
        async with Client([leader.address]) as client:
            assert len((await client.alarm_disarm()).alarms) == size
            await client.put("after", "v")
            assert (await client.get("next")).kvs, "what the log had behind the gap was applied"
        assert not any(map(is_diverged, members.all))


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_a_disarmed_alarm_does_not_return_with_the_next_write(tmp_path, size):
    """The leader had counted the lost write, and must not name that revision in further entries."""
    async with serving(tmp_path, size) as members:
        leader = await members.leader()
        await lose_a_write(members)
        await leader.put(b"next", b"v")
        await until(lambda: all(map(is_diverged, members.all)))
        await disarm(members)
        for _ in range(3):
            written = await leader.put(b"after", b"v")
        (stored,) = (await leader.call(KV["Range"], rpc_pb2.RangeRequest(key=b"after"))).kvs
        assert stored.mod_revision == written.header.revision
        assert not any(map(is_diverged, members.all))


async def test_disarming_covers_the_entries_that_are_not_applied_yet(tmp_path, monkeypatch):
    """The verdict arrives as it does from another member, which has waited only for its own tables."""
    monkeypatch.setattr("raftd.duties.alarms.ATTEMPT_S", BOUND_S)
    async with serving(tmp_path, 1) as members:
        leader = await members.leader()
        await lose_a_write(members)
        all_are_logged, may_finish = threading.Event(), threading.Event()

        apply = leader.node.state_machine.apply_batch

        def hold_back(transaction, batch):
            if b"late" in batch[0].entry.payload:
                (may_finish if is_diverged(leader) else all_are_logged).wait(BOUND_S)
            return apply(transaction, batch)

        monkeypatch.setattr("raftd.node.applier.Applier._apply_slice", lambda applier: False)
        leader.node.state_machine.apply_batch = hold_back
        for _ in range(2):
            await leader.put(b"late", b"v")
        all_are_logged.set()
        await until(lambda: is_diverged(leader))

        def finish_and_read(submit, read):
            may_finish.set()
            return run_read(submit, read)

        monkeypatch.setattr("raftd.duties.alarms.run_read", finish_and_read)
        await leader.server.duties.alarms.judge(leader.node.raft.node_id, peer_pb2.AGREES, math.inf)
        may_finish.set()
        await until(lambda: leader.node.tables.applied_index == leader.node.raft.last_index)
        assert not is_diverged(leader)


@pytest.mark.slow
async def test_a_cluster_that_490e3d1_has_wrecked_starts_with_all_acknowledged_writes(tmp_path):
    """Only its last leader has the puts that followed a change of their user's password in one entry."""
    unpack(RELEASES / "490e3d1-diverged.tar.xz", tmp_path)
    acknowledged = (tmp_path / "cluster/acknowledged.txt").read_bytes().split()
    request = rpc_pb2.RangeRequest(key=b"/ann/", range_end=b"/ann0", keys_only=True)
    async with serving(tmp_path / "cluster", 3) as members:
        for member in members.all:
            reply = await until_served(member, KV["Range"], request)
            assert {kv.key for kv in reply.kvs} >= set(acknowledged)
        await until_served(members.all[0], KV["Put"], PUT)


async def until_served(member, method, request):
    credentials = auth_pb2.AuthenticateRequest(name="root", password="pw")
    with trio.fail_after(BOUND_S):
        while True:
            with suppress(Status):
                token = (await member.call(AUTHENTICATE, credentials, timeout=5.0)).token
                return await member.call(method, request, timeout=5.0, metadata={"token": token})
