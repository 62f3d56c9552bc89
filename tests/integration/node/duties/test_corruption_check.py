"""Members whose data silently differ (hazard 34): the leader finds them, and they get the others' data."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import lmdb
import pytest
import trio

from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.duties.alarms import Alarms
from raftd.duties.corruption_check import _DAMAGED, verdicts
from raftd.kv.schema.version_rows import REVISIONS
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.peer_pb2 import AGREES, DIFFERS, UNDECIDED
from raftd.store.tables.row_encoding import decode_row, encode_rows
from tests.support.http import get
from tests.support.methods import KV, MAINTENANCE
from tests.support.nodes.calls import read_until_served, refused
from tests.support.nodes.corruption import PUT, alarms, compare, damage
from tests.support.nodes.monitoring import metrics, pages
from tests.support.nodes.serving import Member, Members, serving
from tests.support.waiting import BOUND_S, until

A, B = (5, 11), (5, 22)


@pytest.mark.parametrize(
    ("voters", "sums", "expected"),
    [
        ((1, 2, 3), {1: A, 2: A, 3: A}, {1: AGREES, 2: AGREES, 3: AGREES}),
        ((1, 2, 3), {1: A, 2: B, 3: B}, {1: DIFFERS, 2: AGREES, 3: AGREES}),
        ((1, 2, 3), {1: A, 2: B}, {1: UNDECIDED, 2: UNDECIDED}),
        ((1, 2, 3), {1: A, 2: A}, {1: AGREES, 2: AGREES}),
        ((1, 2), {1: A, 2: B}, {1: UNDECIDED, 2: UNDECIDED}),
        ((1, 2), {1: A}, {}),
        ((1, 2, 3, 4, 5), {1: A, 2: A, 3: B}, {1: UNDECIDED, 2: UNDECIDED, 3: UNDECIDED}),
        ((1, 2, 3), {1: A, 2: _DAMAGED, 3: _DAMAGED}, {1: AGREES, 2: DIFFERS, 3: DIFFERS}),
        ((1, 2), {1: _DAMAGED, 2: _DAMAGED}, {}),
    ],
)
def test_the_majority_hash_wins(voters: tuple[int, ...], sums: Any, expected: Any) -> None:
    assert verdicts(voters, sums) == expected


def replace_value(directory: Path, old: bytes, new: bytes) -> None:
    """Simulate a lost write: the record has a different value but a valid checksum."""

    def other(row_key: bytes, record: bytes) -> bytes:
        row = decode_row(REVISIONS, row_key, record)
        ((changed,), _) = encode_rows([row_key], [row.replace(old, new)])
        return changed

    change_version(directory, old, other)


def change_version(directory: Path, value: bytes, change: Callable[[bytes, bytes], bytes]) -> None:
    with lmdb.open(str(directory / "data.mdb"), subdir=False, max_dbs=32, lib_version=0) as database:
        handle = database.open_db(REVISIONS.encode(), create=False)
        with database.begin(write=True) as transaction, transaction.cursor(handle) as cursor:
            row_key, record = next((row_key, record) for row_key, record in cursor if value in record)
            transaction.put(row_key, change(row_key, record), db=handle)


async def change_stopped(members: Members, member: Member, change: Callable[[Path], None]) -> None:
    await member.get(b"key")  # so the tables on its disk have it
    await member.stop()
    change(member.configuration.directory)
    members.start(member)
    await member.process.is_ready.wait()


def wrong(directory: Path) -> None:
    replace_value(directory, b"right", b"wrong")


def damaged(directory: Path) -> None:
    change_version(directory, b"right", lambda row_key, record: damage(record) or b"")


@pytest.mark.parametrize("change", [wrong, damaged])
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.slow
async def test_a_member_in_the_minority_gets_the_others_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[Path], None], leads: bool
) -> None:
    """Even if it is the leader, and without an outage."""
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 0.02)
    monkeypatch.setattr("raftd.duties.corruption_check.COMPARISON_PAUSES", 0.0)
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        await member.put(b"key", b"right")
        await compare(members)
        assert await alarms(member) == set()
        await change_stopped(members, member, change)
        before = member.server
        if leads:
            target = rpc_pb2.MoveLeaderRequest(targetID=member.node.raft.node_id)
            await (await members.leader()).call(MAINTENANCE["MoveLeader"], target)
        with trio.fail_after(BOUND_S):
            while member.server is before:  # a leader that is deposed meanwhile leaves it to the next one
                with trio.move_on_after(1.0):
                    await compare(members)
        assert await read_until_served(member, b"key") == b"right"
        if change is wrong:
            assert b"wrong" in (member.configuration.directory / "replaced.db").read_bytes()
        await member.put(b"key", b"new")
        await compare(members)
        assert await alarms(await members.leader()) == set()


async def assert_refuses_reads(member: Member) -> None:
    for serializable in (False, True):
        with pytest.raises(Status, match="the data of this node differ"):
            await member.get(b"key", serializable=serializable)


async def test_a_member_with_wrong_data_answers_no_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster continues, and all members and the monitoring show the alarm. It outlasts a restart."""
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 3600.0)
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        await member.put(b"key", b"right")
        await change_stopped(members, member, wrong)
        assert await member.get(b"key") == b"wrong", "nothing else notices"
        await compare(members)
        for _ in range(2):
            await assert_refuses_reads(member)
            await (await members.leader()).put(b"other", b"v")
            await until(lambda: member.node.soft_state.leader)
            ids = {member.node.raft.node_id}
            for each in members.all:
                await until(lambda each=each: each.server.duties.alarms.corrupt())
                assert await alarms(each) == await alarms(each, alarm=rpc_pb2.CORRUPT) == ids
                assert await alarms(each, alarm=rpc_pb2.NOSPACE) == set()
                status = await each.call(MAINTENANCE["Status"], rpc_pb2.StatusRequest())
                assert list(status.errors) == [f"memberID:{member.node.raft.node_id} alarm:CORRUPT "]
            async with pages(member) as address:
                assert (await metrics(address))["raftd_corrupt"] == 1
                assert "ALARM CORRUPT" in (await get(address, "/health")).text
                assert "[-]data_corruption failed" in (await get(address, "/readyz")).text
            await member.stop()
            members.start(member)
            await member.process.is_ready.wait()
        request = {"action": rpc_pb2.AlarmRequest.DEACTIVATE, "alarm": rpc_pb2.CORRUPT}
        leader = await members.leader()
        # The leader passes the request on to the member, and refuses it until they have reconnected.
        await until(lambda: leader.server.core.links.connected()[member.node.raft.node_id])
        assert await alarms(leader, memberID=member.node.raft.node_id, **request) == ids
        assert await alarms(leader) == set()
        assert await member.get(b"key") == b"wrong", "the operator has said so"


@pytest.mark.slow
async def test_a_member_with_wrong_data_answers_not_even_the_first_read_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 3600.0)
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        await member.put(b"key", b"right")
        await change_stopped(members, member, wrong)
        await compare(members)
        await member.stop()

        async def stand_still(_: Alarms) -> None:
            await trio.sleep_forever()

        monkeypatch.setattr(Alarms, "run", stand_still)
        members.start(member)
        await member.process.is_ready.wait()
        await assert_refuses_reads(member)


async def test_no_writes_while_no_majority_agrees(tmp_path: Path) -> None:
    async with serving(tmp_path, 2) as members:
        one = members.all[0]
        await one.put(b"key", b"right")
        await change_stopped(members, one, wrong)
        await compare(members)
        corrupt = (*errors.CORRUPT, Outcome.NOT_DONE)
        for member in members.all:
            assert await refused(member, KV["Put"], PUT) == corrupt
            assert await refused(member, KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"key")) == corrupt
            await member.get(b"key")
            assert await alarms(member) == {it.node.raft.node_id for it in members.all}
        async with Client([one.address]) as client:
            with pytest.raises(NotDone, match="corrupt cluster"):
                await client.put("k", "v")
            assert len((await client.alarm_disarm()).alarms) == 2
            await client.put("k", "v")


@pytest.mark.parametrize(
    "options", [{"corrupt_check_s": 0.2}, {}], ids=["regularly", "when a member has come back"]
)
@pytest.mark.slow
async def test_the_leader_compares_the_members_automatically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, float]
) -> None:
    monkeypatch.setattr("raftd.duties.corruption_check.INTERVAL_S", 0.02)
    if not options:
        monkeypatch.setattr("raftd.duties.corruption_check.HOUSEKEEPING_S", 0.1)
        monkeypatch.setattr("raftd.duties.corruption_check.RECONNECT_COMPARE_INTERVAL_S", 0.2)
    async with serving(tmp_path, 3, **options) as members:
        member = (await members.followers())[0]
        await member.put(b"key", b"right")
        await change_stopped(members, member, wrong)
        with trio.fail_after(BOUND_S):
            while await read_until_served(member, b"key") != b"right":
                await trio.lowlevel.checkpoint()
