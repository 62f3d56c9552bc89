"""The one current state: what the event loop does itself, what it lends the state for, and that nothing that
a client asks for waits for a flush."""

import math
from functools import partial
from itertools import count

import pytest
import trio

from raftd.kv.limits import ADMITTED
from raftd.kv.schema.log_entry import Kind
from raftd.node import applier, page_cache
from raftd.node.read import run_read
from raftd.node.read_scheduler import INLINE_ROWS_MAX
from raftd.services.reads import range_read, txn_read
from raftd.shared.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from raftd.store import verify
from tests.integration.node.harness import InlineWriter, flush, formed, nodes_of, running_nodes, submit
from tests.support.kv.requests import op_get, op_put, txn
from tests.support.waiting import until

KEYS = 10
PREFIX = {"key": b"k", "range_end": b"l"}
SMALL_READS = {
    "get": RangeRequest(key=b"k1"),
    "get at a revision": RangeRequest(key=b"k1", revision=4),
    "prefix": RangeRequest(**PREFIX),
    "prefix at a revision": RangeRequest(**PREFIX, revision=6),
    "page": RangeRequest(**PREFIX, limit=3),
    "count": RangeRequest(**PREFIX, count_only=True),
    "oldest": RangeRequest(**PREFIX, limit=1, sort_target="CREATE", sort_order="ASCEND"),
    "last": RangeRequest(**PREFIX, limit=1, sort_order="DESCEND"),
    "transaction": txn(op_get(b"k1"), op_get(b"k", range_end=b"l")),
}


class StuckFlushes(InlineWriter):
    """Holds back all flushes until `resume`."""

    last = None

    def __init__(self, store, done):
        super().__init__(store, done)
        StuckFlushes.last, self.held = self, []

    def flush(self, job):
        self.held.append(job)

    def resume(self):
        super().flush(self.held.pop(0))


async def call(node, request):
    kinds = {
        CompactionRequest: Kind.COMPACT,
        PutRequest: Kind.PUT,
        DeleteRangeRequest: Kind.DELETE_RANGE,
        TxnRequest: Kind.TXN,
        LeaseGrantRequest: Kind.LEASE_GRANT,
        LeaseRevokeRequest: Kind.LEASE_REVOKE,
    }
    (result,) = await submit(node, kinds[type(request)], request.SerializeToString())
    assert result.code == 0, result
    return result.body


async def fill(node, count=KEYS, lease=0):
    for number in range(count):
        await call(node, PutRequest(key=b"k%d" % number, value=b"v", lease=lease))


async def read(node, request):
    make = partial(txn_read, limits=ADMITTED) if isinstance(request, TxnRequest) else range_read
    return bytes(await run_read(node.read, make(node.state_machine, request, "")))


def count_threads(monkeypatch):
    """Return a list that grows with each call that goes to a worker."""
    calls, run_sync = [], trio.to_thread.run_sync

    async def counted(function, *arguments, **options):
        calls.append(function)
        return await run_sync(function, *arguments, **options)

    monkeypatch.setattr(trio.to_thread, "run_sync", counted)
    return calls


async def test_small_reads_and_writes_cross_no_thread_flushed_or_not(tmp_path, autojump_clock):
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        with pytest.MonkeyPatch.context() as patch:
            threads = count_threads(patch)
            await fill(leader)
            await call(leader, txn(op_put(b"lock"), op_get(b"lo", range_end=b"lp")))
            for node in nodes.all:
                unflushed = {name: await read(node, request) for name, request in SMALL_READS.items()}
                assert node.tables.flushed_index < node.tables.applied_index - KEYS
                await flush(node)
                assert unflushed == {name: await read(node, request) for name, request in SMALL_READS.items()}
            assert not threads


async def test_small_reads_after_a_bulk_load_cross_no_thread(tmp_path, autojump_clock):
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.leader()
        await fill(node)
        await flush(node)
        # A prefix at a revision is small only if that revision is recent.
        reads = [SMALL_READS[name] for name in ("prefix", "page", "count", "oldest", "last")]
        before = [RangeResponse.FromString(await read(node, request)) for request in reads]
        flushed_index = node.tables.flushed_index
        for first in range(0, 6 * INLINE_ROWS_MAX, 128):
            await call(node, txn(*[op_put(b"other/%d" % number) for number in range(first, first + 128)]))
        with pytest.MonkeyPatch.context() as patch:
            threads = count_threads(patch)
            after = [RangeResponse.FromString(await read(node, request)) for request in reads]
        assert node.tables.flushed_index == flushed_index
        assert not threads
        assert [(reply.kvs, reply.count) for reply in after] == [(reply.kvs, reply.count) for reply in before]


@pytest.mark.parametrize("command", ["delete", "transaction", "revoke", "compact"])
@pytest.mark.parametrize("rows_max", [0, 60, 100, 130, 160, 200])
async def test_an_entry_over_budget_is_undone_and_applied_by_a_worker(
    tmp_path, autojump_clock, monkeypatch, command, rows_max
):
    """Wherever the budget runs out, the tables are as if it had not."""
    request = {
        "delete": DeleteRangeRequest(**PREFIX, prev_kv=True),
        "transaction": txn(op_put(b"a"), {"request_delete_range": PREFIX}, op_get(b"a")),
        "revoke": LeaseRevokeRequest(ID=7),
        "compact": CompactionRequest(revision=121),
    }[command]
    outcomes = []
    for budget in (applier.ENTRY_ROWS_MAX, rows_max):
        async with running_nodes(tmp_path / str(budget), 1) as nodes:
            node = await nodes.leader()
            await call(node, LeaseGrantRequest(ID=7, TTL=100))
            for _ in range(3 if command == "compact" else 1):
                await fill(node, 40, lease=7)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(applier, "ENTRY_ROWS_MAX", budget)
                patch.setattr(applier, "COMPACTION_STEP_ROWS", 0)
                threads = count_threads(patch)
                reply = await call(node, request)
            assert bool(threads) == (budget == rows_max)
            tables = ("keys", "history", "revisions", "leases", "lease_keys")
            outcomes.append([reply, *[list(node.applier.tables.scan(table, b"")) for table in tables]])
            await flush(node)
            (store,) = nodes.stores.values()
            store.commit_log()
            assert verify(store).problems == ()
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize(
    ("fields", "is_refused"),
    [
        ({}, True),
        ({"limit": 100_000}, True),
        ({"limit": 10}, False),
        ({"count_only": True}, False),
        ({"range_end": b""}, False),
        ({"limit": 10, "sort_order": RangeRequest.DESCEND}, False),
        ({"limit": 10, "sort_target": RangeRequest.VALUE}, True),
        ({"limit": 10, "min_create_revision": 5}, True),
        ({"count_only": True, "revision": 5}, True),
        ({"range_end": b"", "revision": 5}, False),
    ],
)
@pytest.mark.interpreted
def test_a_proxys_stream_does_not_wait_for_a_worker_that_may_take_long(fields, is_refused):
    request = RangeRequest(**{**PREFIX, **fields})
    assert range_read(None, request, "", refuses_large=True).is_inline_only == is_refused
    assert not range_read(None, request, "").is_inline_only


async def test_a_database_that_is_read_from_the_disk_is_not_touched_by_the_loop(tmp_path, monkeypatch):
    monkeypatch.setattr(page_cache, "major_faults", count(step=1000).__next__)
    monkeypatch.setattr(page_cache, "COLD_S_MAX", math.inf)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        node = await nodes.leader()
        monkeypatch.setattr(type(node.applier.tables), "attempt", None)
        await fill(node)
        assert RangeResponse.FromString(await read(node, SMALL_READS["prefix"])).count == KEYS
        assert RangeResponse.FromString(await read(node, SMALL_READS["get"])).count == 1


@pytest.mark.parametrize(("loan_s", "entries_per_loan"), [(0.0, [1, 1, 1]), (math.inf, [3])])
@pytest.mark.interpreted
async def test_a_worker_returns_the_state_when_its_time_is_up(
    tmp_path, monkeypatch, loan_s, entries_per_loan
):
    def counted(self, count, apply=applier.Applier._apply_on_worker):
        apply(self, count)
        loans.append(len(self._worker_results))

    monkeypatch.setattr(page_cache, "major_faults", count(step=1000).__next__)
    monkeypatch.setattr(page_cache, "COLD_S_MAX", math.inf)
    monkeypatch.setattr(applier, "LOAN_S", loan_s)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        node, loans = await nodes.leader(), []
        await fill(node, 2)
        await until(lambda: node.tables.applied_index == node.raft.commit_index)
        monkeypatch.setattr(applier.Applier, "_apply_on_worker", counted)
        async with trio.open_nursery() as calls:
            with monkeypatch.context() as patch:
                patch.setattr(type(node.applier._state), "is_stalled", True)
                patch.setattr(applier.Applier, "is_stalled", False)
                for number in range(3):
                    calls.start_soon(call, node, PutRequest(key=b"k"))
                    await until(lambda number=number: len(node.applier._entries) > number)
        await until(lambda: sum(loans) == 3)
        assert (loans, node.applier.compaction_step_s) == (entries_per_loan, 0)
        await call(node, CompactionRequest(revision=3))
        await until(lambda: node.applier.compaction_step_s > 0)


async def test_full_memtables_hold_back_entries_but_not_reads(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("raftd.store.store.MAX_UNFLUSHED_BYTES", 1000)
    async with running_nodes(tmp_path, 1, writer=StuckFlushes) as nodes:
        node = await nodes.leader()
        for number in range(2):
            await call(node, PutRequest(key=b"k%d" % number, value=bytes(1000)))
            await until(lambda: StuckFlushes.last.held)  # or one flush could take both
        await until(lambda: node.applier.is_stalled)
        applied_index = node.tables.applied_index
        nodes.start_soon(call, node, DeleteRangeRequest(**PREFIX))
        await trio.sleep(60)
        assert node.raft.commit_index > node.tables.applied_index == applied_index
        stale = RangeRequest(**PREFIX, serializable=True)
        assert RangeResponse.FromString(await read(node, stale)).count == 2
        StuckFlushes.last.resume()
        assert RangeResponse.FromString(await read(node, SMALL_READS["prefix"])).count == 0


async def test_entries_that_nobody_waits_for_are_applied_after_a_delay(tmp_path, autojump_clock):
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        await trio.sleep(1)
        await call(leader, PutRequest(key=b"k"))
        assert leader.tables.applied_index < leader.answered_index
        await trio.sleep(applier.APPLY_DELAY_S * 1.1)
        assert leader.tables.applied_index == leader.answered_index


async def test_a_lazy_deletion_finishes_without_further_entries(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("raftd.store.applied_state.BACKGROUND_FLUSH_ROWS", 10)
    async with running_nodes(tmp_path, 1) as nodes:
        node = await nodes.leader()
        machine = node.state_machine
        machine.limits = type(machine.limits)(eager_delete_keys_max=5, deletion_step_rows=2)
        await fill(node, 20)
        await call(node, DeleteRangeRequest(**PREFIX))
        await until(lambda: not node.applier.is_lent and not list(node.applier.tables.scan("keys", b"")))


@pytest.mark.parametrize("rows_max", [0, applier.ENTRY_ROWS_MAX], ids=["on a worker", "on the loop"])
async def test_an_entry_that_fails_halfway_is_never_flushed(tmp_path, monkeypatch, rows_max):
    def fail(tables, applied):
        if applied.revision > 2:
            raise LookupError("newer than this program")

    monkeypatch.setattr(applier, "ENTRY_ROWS_MAX", rows_max)
    (store,) = formed(tmp_path, 1)
    with pytest.RaisesGroup(LookupError, flatten_subgroups=True):
        async with nodes_of([store]) as nodes:
            node = await nodes.leader()
            node.applier.after_apply.append(fail)
            await fill(node, 2)
            await trio.sleep_forever()
    assert store.state.applied_index == 1


async def test_a_stop_applies_and_flushes_all_that_is_committed(tmp_path, monkeypatch):
    monkeypatch.setattr(applier, "APPLY_DELAY_S", 3600)
    async with running_nodes(tmp_path, 1, threads=True) as nodes:
        node = await nodes.leader()
        await until(partial(getattr, node, "is_settled"))
        await fill(node, 2)
        assert node.tables.applied_index < node.answered_index
    assert nodes.stores[node.raft.node_id].state.applied_index == node.answered_index


@pytest.mark.parametrize("budget", [150, 300])
async def test_an_entry_is_applied_even_if_its_undone_attempt_has_filled_the_memtables(
    tmp_path, autojump_clock, monkeypatch, budget
):
    async with running_nodes(tmp_path) as nodes:
        leader = await nodes.leader()
        await flush(leader)
        monkeypatch.setattr("raftd.store.applied_state.MAX_UNFLUSHED_ROWS", 20)
        monkeypatch.setattr(applier, "ENTRY_ROWS_MAX", budget)
        await call(leader, txn(*[op_put(b"k%d" % number) for number in range(budget * 2 // 5)]))
        await until(lambda: leader.tables.applied_revision == 2)
