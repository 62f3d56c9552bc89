"""A `ReadScheduler` between fakes of Raft and the store, which a test drives by hand. The threads are real,
the clock is not."""

from contextlib import asynccontextmanager, contextmanager
from types import SimpleNamespace

import trio

from raftd.core.ready import ReadState
from raftd.node.read import Read, read_nothing
from raftd.node.read_scheduler import ReadScheduler
from raftd.node.slow_work import SlowWork
from raftd.shared.admission.unsent import UnsentBytes


class FakeTables:
    """Stands in for the store, and for its transactions and views."""

    def __init__(self):
        self.opened = 0
        self.keys = 0
        self.open_views = 0

    def count(self, table):
        return self.keys

    def view(self):
        self.open_views += 1
        return self

    def close(self):
        self.open_views -= 1

    @contextmanager
    def read(self):
        self.opened += 1
        yield self


class Harness:
    def __init__(self):
        self.data = FakeTables()
        """The flushed state."""
        self.applied = FakeTables()
        """The state that the apply thread sees."""
        self.apply_thread_jobs = 0
        self.rounds = []
        self.raft = SimpleNamespace(leader=1, voters=(1,), read_index=self.rounds.append)
        self.tables = SimpleNamespace(
            submitted_index=0, flushed_index=0, applied_revision=1, flushed_revision=1
        )
        self.reads = ReadScheduler(
            self.data, self.tables, self._on_apply_thread, lambda: None, SlowWork(), UnsentBytes()
        )
        self.answers = {}
        self.answered = trio.Event()

    def _on_apply_thread(self, function):
        self.apply_thread_jobs += 1
        function(self.applied)

    def advance(self, submitted_index, flushed_index, **revisions):
        """Set the progress of the tables, and return True if the reads want a flush."""
        vars(self.tables).update(submitted_index=submitted_index, flushed_index=flushed_index, **revisions)
        self.reads.dispatch()
        return self.reads.wants_flush

    def ask(self, name, run=read_nothing, **options):
        read = self.read(name, run, **options)
        self.reads.add([read])
        return read

    def read(self, name, run=read_nothing, **options):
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
        self.reads.round_ended(ReadState(token, index))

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
