"""The leader keeps the configured amount of history, and finishes every compaction."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from raftd.duties import compaction_steps
from raftd.duties.compactor import Compactor
from raftd.duties.retention import KeepPeriod, KeepRevisions, Retention, retention
from raftd.duties.retention_file import RetentionFile
from raftd.kv.limits import LIMITS
from raftd.kv.schema.key_encoding import LINKS
from raftd.kv.schema.metadata import State
from raftd.node.clocks import ClusterClock
from raftd.node.proposals import Refusal
from raftd.node.reserve import Reserve
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.messages import Kind
from tests.integration.node.harness import Nodes, running_nodes, submit
from tests.support.waiting import until


def test_revisions_are_kept() -> None:
    keep = KeepRevisions(100)
    assert [keep.target(0, revision) for revision in (1, 100, 101, 1000)] == [0, 0, 1, 900]


def test_a_period_is_kept() -> None:
    keep = KeepPeriod(100)
    assert keep.interval_s == 10
    targets = [keep.target(second, second) for second in range(0, 200, 10)]
    assert targets == [0] * 10 + list(range(0, 100, 10))


@pytest.mark.parametrize("period_h", [24, 24 * 30])
def test_a_period_survives_nightly_restarts(tmp_path, period_h):
    """The revision is the number of seconds for which the node has run."""
    file, period_s, revision = RetentionFile(tmp_path, 1), period_h * 3600, 0
    while revision < 1.5 * period_s:
        keep = KeepPeriod(period_s)
        keep.resume(0, file.load())
        for uptime_s in range(360, 8 * 3600, 360):
            target = keep.target(uptime_s, revision := revision + 360)
        file.save(keep.ages(uptime_s))
    assert period_s <= revision - target <= 1.01 * period_s


def test_ages_of_another_lineage_and_damaged_ones_are_ignored(tmp_path):
    RetentionFile(tmp_path, 1).save([(5.0, 7)])
    assert (RetentionFile(tmp_path, 1).load(), RetentionFile(tmp_path, 2).load()) == ([(5.0, 7)], [])
    (path,) = tmp_path.iterdir()
    whole = path.read_bytes()
    for damaged in (b"", whole[:-1], bytes(len(whole)), whole.replace(b"\x07", b"\x08")):
        path.write_bytes(damaged)
        assert RetentionFile(tmp_path, 1).load() == []


@pytest.mark.parametrize(
    ("mode", "value", "interval_s"),
    [
        ("periodic", "1", 360),
        ("periodic", "90m", 360),
        ("periodic", "1h30m", 360),
        ("periodic", "24", 360),
        ("periodic", "1s500ms", 0.15),
        ("revision", "1000", 300),
    ],
)
def test_retention_values_are_parsed_as_in_etcd(mode: str, value: str, interval_s: float) -> None:
    found = retention(mode, value)
    assert found is not None
    assert found.interval_s == pytest.approx(interval_s)


@pytest.mark.parametrize(("mode", "value"), [("periodic", "0"), ("periodic", "0s"), ("revision", "0")])
def test_a_retention_of_zero_disables_compaction(mode: str, value: str) -> None:
    assert retention(mode, value) is None


@pytest.mark.parametrize(
    ("mode", "value"), [("periodic", "x"), ("periodic", "-1"), ("periodic", "5x"), ("revision", "5m")]
)
def test_bad_values(mode: str, value: str) -> None:
    with pytest.raises(ValueError, match=r"duration|revisions"):
        retention(mode, value)


async def write(nodes: Nodes, count: int) -> None:
    leader = await nodes.leader()
    for number in range(count):
        request = rpc_pb2.PutRequest(key=b"k", value=b"%d" % number).SerializeToString()
        assert not isinstance(await submit(leader, Kind.PUT, request), Refusal)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("keep", [KeepRevisions(3), KeepPeriod(10)])
async def test_the_leader_compacts_automatically(
    tmp_path: Path, autojump_clock: MockClock, keep: Retention
) -> None:
    keep.interval_s = 1.0
    async with running_nodes(tmp_path) as nodes:
        for node in nodes.all:
            nodes.start_soon(Compactor(node, keep).run)
        await write(nodes, 10)
        await until(lambda: all(node.tables.compacted_revision >= 8 for node in nodes.all))


@pytest.mark.slow
async def test_a_new_leader_resumes_a_compaction(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with running_nodes(tmp_path) as nodes:
        await write(nodes, LIMITS.compaction_step_rows + 10)
        leader = await nodes.leader()
        request = rpc_pb2.CompactionRequest(revision=leader.revision).SerializeToString()
        answer = await submit(leader, Kind.COMPACT, request)
        assert not isinstance(answer, Refusal)
        assert answer[0].code == errors.OK
        assert leader.tables.compaction_pending
        for node in nodes.all:
            nodes.start_soon(Compactor(node, None).run)
        await until(lambda: not any(node.tables.compaction_pending for node in nodes.all))


@pytest.mark.sample("10")
@pytest.mark.parametrize("puts", [10, LIMITS.compaction_step_rows + 10])
async def test_space_is_reclaimed_soon(tmp_path: Path, autojump_clock: MockClock, puts: int) -> None:
    """The tables are flushed at the end of a compaction, although nobody reads them."""
    async with running_nodes(tmp_path) as nodes:
        for node in nodes.all:
            nodes.start_soon(Compactor(node, None).run)
        await write(nodes, puts)
        leader = await nodes.leader()
        assert leader.tables.flushed_index < leader.tables.applied_index
        compaction = rpc_pb2.CompactionRequest(revision=leader.revision)
        assert not isinstance(await submit(leader, Kind.COMPACT, compaction.SerializeToString()), Refusal)
        await until(lambda: all(node.tables.compacted_revision > 0 for node in nodes.all))
        await until(lambda: not any(node.tables.compaction_pending for node in nodes.all))
        end = leader.tables.applied_index
        with trio.fail_after(1):
            await until(lambda: all(node.tables.flushed_index >= end for node in nodes.all))


@pytest.mark.parametrize(("key_bytes", "links"), [(400, 0), (1000, 2)])
async def test_links_are_pruned(tmp_path, autojump_clock, key_bytes, links):
    def state_of(reader):
        return len(list(reader.scan(LINKS, b"", None))), State.load(reader).prunes_links

    async def states():
        await trio.sleep(1)
        await write(nodes, 1)
        await until(lambda: not any(node.tables.compaction_pending for node in nodes.all))
        return {await node.applier.read(state_of, trio.CapacityLimiter(1)) for node in nodes.all}

    async with running_nodes(tmp_path) as nodes:
        for node in nodes.all:
            nodes.start_soon(Compactor(node, None).run)
        leader = await nodes.leader()
        for kind in Kind.PUT, Kind.DELETE_RANGE:
            await submit(leader, kind, rpc_pb2.PutRequest(key=b"x" * key_bytes).SerializeToString())
        await write(nodes, 1)
        await submit(leader, Kind.COMPACT, rpc_pb2.CompactionRequest(revision=4).SerializeToString())
        assert await states() == {(0, links > 0)}


class BusyNode:
    """A slow leader with enough old versions for this many compaction steps."""

    applier = SimpleNamespace(is_in_memory=True)

    def __init__(self, steps: int, answer_s: float) -> None:
        self.is_leader, self.tables = True, self
        self.reserve = Reserve(ClusterClock(0))
        self.soft_state_changed = trio.Event()
        self.steps, self._answer_s = steps, answer_s
        self.in_flight = self.max_in_flight = 0
        self.is_done = trio.Event()
        self.proposed_at = []

    def follow(self, on_applied: object) -> None:
        pass

    @property
    def compaction_pending(self) -> bool:
        return self.steps > 0

    async def execute(self, node: object, command: object) -> Refusal:
        self.proposed_at.append(trio.current_time())
        self.in_flight += 1
        self.max_in_flight = max(self.in_flight, self.max_in_flight)
        await trio.sleep(self._answer_s)
        self.in_flight -= 1
        self.steps -= 1
        if not self.steps:
            self.is_done.set()
        return Refusal.OVERLOADED


@pytest.mark.parametrize(("answer_s", "together"), [(0.004, 1), (0.012, 3), (0.1, 4), (2.0, 4)])
async def test_late_replies_do_not_slow_down_the_removal_of_old_versions(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, answer_s: float, together: int
) -> None:
    node: Any = BusyNode(100, answer_s)
    monkeypatch.setattr(compaction_steps, "execute", node.execute)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Compactor(node, None).run)
        await node.is_done.wait()
        nursery.cancel_scope.cancel()
    assert node.max_in_flight == together
    assert len(set(node.proposed_at)) == len(node.proposed_at), "simultaneous steps would share an entry"
