"""`Reads` between stand-ins for Raft and the store, which a test moves by hand. The threads are real, the
clock is not."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, cast

import trio

from raftd.core.raft import Raft
from raftd.core.ready import ReadState
from raftd.node.reads import Read, Reads
from raftd.shared.errors import Status
from raftd.store import ReadTransaction, Store, WriteTransaction


class Data:
    """A store with nothing in it but how far it is."""

    def __init__(self) -> None:
        self.revision = 1
        self.opened = 0
        self.applied_index = 0
        self.keys = 0
        self.views = 0
        """Those that are not closed."""

    def count(self, table: str) -> int:
        return self.keys

    def view(self) -> "Data":
        self.views += 1
        return self

    def close(self) -> None:
        self.views -= 1

    @contextmanager
    def read(self) -> Iterator["Data"]:
        self.opened += 1
        yield self


class Leadership:
    """As much of Raft as `Reads` asks: begins a round, whose end is for the test to say."""

    def __init__(self) -> None:
        self.leader: int | None = 1
        self.voters = {1, 2, 3}
        self.rounds: list[int] = []

    def read_index(self, token: int) -> None:
        self.rounds.append(token)


class Desk:
    def __init__(self) -> None:
        self.data = Data()
        self.applied = Data()
        """What the thread that applies entries sees."""
        self.raft = Leadership()
        self.wakes = 0
        self.woken = trio.Event()
        self.reads = Reads(
            cast(Store, self.data),
            lambda reader: cast(Data, reader).revision,
            self._count_wake,
            self._read_applied,
            self._count_turn,
        )
        self.is_applying = False
        """True while the thread that applies entries has other work: its reads wait for `finish_applying`."""
        self._waiting: list[Callable[[WriteTransaction], None]] = []
        self.turns = 0
        self.answers: dict[str, bytes | Status] = {}
        self.answered = trio.Event()

    def _count_wake(self) -> None:
        self.wakes += 1
        woken, self.woken = self.woken, trio.Event()
        woken.set()

    def _count_turn(self) -> None:
        self.turns += 1

    def _read_applied(self, read: Callable[[WriteTransaction], None]) -> None:
        self._waiting.append(read)
        if not self.is_applying:
            self.finish_applying()

    def finish_applying(self) -> None:
        self.is_applying = False
        while self._waiting:
            self._waiting.pop(0)(cast(WriteTransaction, self.applied))

    async def put_off(self, times: int) -> None:
        """Until so many reads have found the state behind and wait."""
        while self.wakes < times:
            await self.woken.wait()

    def ask(
        self,
        name: str,
        run: Callable[[ReadTransaction], bytes] = lambda _: b"",
        **options: Any,
    ) -> Read[bytes]:
        read = self.read(name, run, **options)
        self.reads.add([read])
        return read

    def read(
        self,
        name: str,
        run: Callable[[ReadTransaction], bytes] = lambda _: b"",
        **options: Any,
    ) -> Read[bytes]:
        def done(answer: bytes | Status) -> None:
            assert name not in self.answers, f"{name} is answered twice"
            self.answers[name] = answer
            answered, self.answered = self.answered, trio.Event()
            answered.set()

        return Read(run, done, **options)

    def begin_round(self, applying_index: int = 0) -> int | None:
        """The token of the round that begins now, if one does."""
        before = len(self.raft.rounds)
        self.reads.begin_round(cast(Raft, self.raft), applying_index)
        begun = self.raft.rounds[before:]
        assert len(begun) <= 1
        return begun[0] if begun else None

    def end_round(self, token: int, index: int | None) -> None:
        self.reads.round_ended(ReadState(token, index))

    def confirm(self, index: int) -> None:
        """Begin a round and end it at this index."""
        token = self.begin_round()
        assert token is not None
        self.end_round(token, index)

    async def all_answered(self, *names: str) -> None:
        while not set(names) <= set(self.answers):
            await self.answered.wait()
        assert set(self.answers) == set(names)


@asynccontextmanager
async def desk() -> AsyncIterator[Desk]:
    made = Desk()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.reads.run)
        yield made
        nursery.cancel_scope.cancel()
