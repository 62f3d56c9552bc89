"""A `ReadScheduler` between fakes of Raft and the applier, which a test drives by hand. The threads are real,
the clock is not."""

from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import trio

from raftd.core.ready import ReadState
from raftd.kv import TABLES, StateMachine
from raftd.node.apply_progress import ApplyProgress
from raftd.node.read import Read
from raftd.node.read_scheduler import ReadScheduler
from raftd.node.slow_work import SlowWork
from raftd.serving.admission.unsent import UnsentBytes
from tests.support.kv.memory_transaction import MemoryTransaction


class FakeApplier:
    """Stands in for the applier, and for its tables and views."""

    def __init__(self):
        self.tables = self
        self.page_cache = SimpleNamespace(counting_faults=nullcontext)
        self.is_in_memory = self.is_lent = False
        self.rows_touched = self.views = self.open_views = 0
        self.has_sorted_keys = False

    def attempt(self, rows_max, work):
        return work()

    def trim_read_cache(self):
        pass

    async def view(self):
        self.views += 1
        self.open_views += 1
        return self

    def close(self):
        self.open_views -= 1


def read_something(reader, budget):
    return b""


class Harness:
    def __init__(self):
        self.applier = FakeApplier()
        self.rounds = []
        self.wakes = 0
        self.raft = SimpleNamespace(leader=1, read_index=self.rounds.append)
        self.tables = ApplyProgress(0, 1, StateMachine(), MemoryTransaction(TABLES))
        store = SimpleNamespace(storage_errors=nullcontext())
        self.reads = ReadScheduler(store, self.applier, self.tables, self._wake, SlowWork(), UnsentBytes())
        self.answers = {}
        self.answered = trio.Event()

    def _wake(self):
        self.wakes += 1

    def advance(self, applied_index, flushed_index, applied_revision=1):
        """Set the progress of the tables, and return True if the reads want a flush."""
        self.tables.applied_index, self.tables.flushed_index = applied_index, flushed_index
        self.tables.applied_revision = applied_revision
        self.reads.dispatch()
        return self.tables.is_flush_requested()

    def ask(self, name, run=read_something, **options):
        read = self.read(name, run, **options)
        self.reads.add([read])
        return read

    def read(self, name, run=read_something, **options):
        def done(answer):
            assert name not in self.answers, f"{name} is answered twice"
            self.answers[name] = answer
            answered, self.answered = self.answered, trio.Event()
            answered.set()

        return Read(run, done, **options)

    def begin_round(self):
        """Return the token of the round that begins now, if one does."""
        before = len(self.rounds)
        self.reads.begin_round(self.raft)
        begun = self.rounds[before:]
        assert len(begun) <= 1
        return begun[0] if begun else None

    def end_round(self, token, index):
        self.reads.on_round_ended(ReadState(token, index))

    def confirm(self, index):
        """Begin a round and end it at this index."""
        token = self.begin_round()
        assert token is not None
        self.end_round(token, index)

    async def all_answered(self, *names):
        while not set(names) <= set(self.answers):
            await self.answered.wait()
        assert set(self.answers) == set(names)


@asynccontextmanager
async def harness():
    made = Harness()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.reads.run)
        yield made
        nursery.cancel_scope.cancel()
