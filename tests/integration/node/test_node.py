"""The node's loop: turns, results, reads, outcomes. Three nodes of real Raft on real LMDB, links in
memory."""

from functools import partial
from pathlib import Path

import pytest
import structlog
import trio
from trio.testing import MockClock

from raftd.kv.schema.log_entry import Command, Group, GroupResults, Kind, Written
from raftd.node.node import Node
from raftd.node.proposals import Refusal, Submission
from raftd.node.read import Read, read_nothing, run_read
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2, session_pb2
from tests.integration.node.harness import running_nodes, submit
from tests.support.waiting import until


def put(key: bytes, value: bytes) -> bytes:
    return rpc_pb2.PutRequest(key=key, value=value).SerializeToString()


async def read(node: Node, key: bytes, *, linearizable: bool = True) -> bytes | None:
    """One key's value, through the node's own path."""
    answered = trio.Event()
    answers: list[bytes | Status] = []

    def done(answer: bytes | Status) -> None:
        answers.append(answer)
        answered.set()

    request = rpc_pb2.RangeRequest(key=key)
    node.read(
        Read(
            lambda reader, _: b"".join(node.state_machine.range(reader, request)),
            done,
            linearizable=linearizable,
        )
    )
    with trio.fail_after(60):
        await answered.wait()
    if isinstance(answers[0], Status):
        raise answers[0]
    kvs = rpc_pb2.RangeResponse.FromString(answers[0]).kvs
    return kvs[0].value if kvs else None


async def test_a_put_is_applied_on_every_node(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        answer = await submit(leader, Kind.PUT, put(b"k", b"v"))
        assert not isinstance(answer, Refusal)
        assert answer[0].code == 0
        await until(lambda: all(node.revision == 2 for node in nodes.all))
        assert [await read(node, b"k", linearizable=False) for node in nodes.all] == [b"v"] * 3


async def test_a_put_is_answered_before_it_is_applied(tmp_path: Path, autojump_clock: MockClock) -> None:
    """A read at the same node after the answer must include the put, although it may not be applied yet."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        registered = await submit(leader, Kind.REGISTER, b"")
        assert not isinstance(registered, Refusal)
        session = session_pb2.Registered.FromString(registered[0].body).session
        unapplied = []
        for number in (1, 2, 3):
            answers: list[GroupResults | Refusal] = []
            command = Command(Kind.PUT, number, b"%d" % number, b"k")
            leader.submit(Submission(Group.of(session, number, [command]), 9, answers.append))
            await until(partial(bool, answers))
            assert answers == [Written(session, (number,), number + 1)]
            assert leader.revision == number + 1
            unapplied.append(leader.answered_index - leader.tables.applied_index)
            assert await read(leader, b"k", linearizable=False) == b"%d" % number
        assert unapplied == [0, 1, 1]


async def test_a_new_leader_applies_all_earlier_entries(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Even though nobody waits for those entries: until then it knows neither the acknowledged writes nor the
    leases."""
    async with running_nodes(tmp_path) as nodes:
        old = await nodes.leader()
        await submit(old, Kind.PUT, put(b"k", b"v"))
        nodes.network.isolate(old.raft.node_id)
        new = await nodes.leader()
        await until(lambda: new.tables.applied_index == new.raft.last_index)
        assert new.revision == old.revision == 2


async def test_the_first_command_leaves_at_once_and_the_others_share_an_entry(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        await submit(leader, Kind.PUT, put(b"first", b""))
        before = leader.raft.last_index
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(submit, leader, Kind.PUT, put(b"%d" % number, b"v"))
        assert leader.raft.last_index < before + 10


async def test_a_follower_refuses_and_nothing_is_done(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.all if node is not leader)
        assert await submit(follower, Kind.PUT, put(b"k", b"v")) is Refusal.NOT_LEADER


async def test_proposals_of_an_isolated_leader_are_reported_as_overwritten(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Hazard 87: a command whose entry was overwritten certainly never happened; until then it gets no
    answer."""
    async with running_nodes(tmp_path) as nodes:
        old = await nodes.leader()
        await submit(old, Kind.PUT, put(b"k", b"kept"))
        nodes.network.isolate(old.raft.node_id)
        async with trio.open_nursery() as nursery:
            answers: list[object] = []

            async def lost_put() -> None:
                answers.append(await submit(old, Kind.PUT, put(b"k", b"lost")))

            nursery.start_soon(lost_put)
            new = await nodes.leader()
            assert new is not old
            await submit(new, Kind.PUT, put(b"k", b"new"))
            assert not answers, "the old leader cannot know yet"
            nodes.network.isolated.clear()
            await until(lambda: answers)
        assert answers == [Refusal.OVERWRITTEN]


async def test_the_log_says_why_a_leader_gave_up(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        with structlog.testing.capture_logs() as lines:
            old = await nodes.leader()
            old.transfer_leadership()
            await until(lambda: not old.is_leader)
            new = await nodes.leader()
            nodes.network.isolate(new.raft.node_id)
            await until(lambda: not new.is_leader)
    reasons = [line["reason"] for line in lines if line["event"] == "role changed" and "reason" in line]
    assert reasons == ["there is a newer term", "no contact with a majority"]


async def test_turns_that_come_late_depose_nobody(tmp_path: Path, autojump_clock: MockClock) -> None:
    """On a busy machine a node may be descheduled for most of an election timeout, and receives nothing
    meanwhile."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        term = leader.raft.term
        for late_ms in range(200, 300):
            autojump_clock.jump(late_ms / 1000)
            await trio.sleep(0.2 + late_ms / 10_000)
            assert (leader.is_leader, leader.raft.term) == (True, term)


async def test_an_idle_node_sleeps(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after a read, whose deadline has passed with nobody waiting for it any more."""
    turns = 0
    make_turn = Node._turn

    def counted(node: Node, nursery: trio.Nursery) -> None:
        nonlocal turns
        turns += 1
        assert turns < 10_000, "it turns and turns"
        make_turn(node, nursery)

    monkeypatch.setattr(Node, "_turn", counted)
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        await submit(leader, Kind.PUT, put(b"k", b"v"))
        read = Read(read_nothing, deadline=trio.current_time() + 1)
        assert await run_read(leader.read, read) == b""
        before = turns
        await trio.sleep(10)
        heartbeats = 10 * 1000 // (10 * 5)
        assert turns - before < 10 * heartbeats


async def test_a_leader_that_was_stopped_for_longer_steps_down(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Hazard 84: the others have continued without it."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        autojump_clock.jump(0.4)
        await until(lambda: not leader.is_leader)


async def test_leadership_moves_on_request(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Thesis §3.10. Commands that arrive meanwhile wait for the successor to be known."""
    async with running_nodes(tmp_path) as nodes:
        old = await nodes.leader()
        old.transfer_leadership()
        await until(lambda: not old.is_leader)
        assert await nodes.leader() is not old


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("of_the_leader", [True, False])
async def test_reads_see_what_was_acknowledged_before(tmp_path: Path, of_the_leader: bool) -> None:
    """Thesis §6.4, on the leader and on followers. Real writer threads, real clock."""
    async with running_nodes(tmp_path, threads=True) as nodes:
        for number in range(50):
            leader = await nodes.leader()
            value = b"%d" % number
            assert not isinstance(await submit(leader, Kind.PUT, put(b"k", value)), Refusal)
            reader = leader if of_the_leader else next(node for node in nodes.all if node is not leader)
            assert await read(reader, b"k") == value


async def test_a_lone_survivor_serves_serializable_reads(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, threads=True) as nodes:
        leader = await nodes.leader()
        await submit(leader, Kind.PUT, put(b"k", b"v"))
        survivor = next(node for node in nodes.all if node is not leader)
        await until(lambda: survivor.tables.applied_index >= leader.answered_index)
        for node in nodes.all:
            if node is not survivor:
                nodes.network.isolate(node.raft.node_id)
        assert await read(survivor, b"k", linearizable=False) == b"v"


async def test_an_idle_follower_waits_a_whole_timeout_for_the_next_heartbeat(tmp_path, autojump_clock):
    """It sleeps between heartbeats, and must not date one back to the start of that sleep."""
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        followers = [node for node in nodes.all if node is not leader]
        config = leader.raft._replica.config
        timeout_s = config.election_timeout_ticks * config.tick_ms / 1000
        await trio.sleep(5 * timeout_s)
        leader._links.send = lambda envelopes: None
        isolated_at = trio.current_time()
        await until(lambda: any(node.is_leader for node in followers))
        assert timeout_s <= trio.current_time() - isolated_at < 1.5 * timeout_s
