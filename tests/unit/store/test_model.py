"""The store against a model of itself: random jobs, restarts and crashes (hazards 1, 2, 29, 30).

The model holds what must be there now, and what of the tables must be there after a crash: the two differ by
what was applied and not committed. The log is what it is now: each job of it is awaited.
"""

import copy
import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from raftd.core.messages import Entry, HardState
from raftd.store import WriteTransaction, verify
from tests.support.kv.directories import WriterUnderTest, entry, open_member, put_payload

KEYS = st.sampled_from([b"a", b"b", b"c"])
PAYLOADS = st.builds(lambda key, value: key + b"=" + value, KEYS, st.binary(max_size=20))


@dataclass
class Model:
    """`log` holds the entries after the membership entry."""

    log: list[Entry] = field(default_factory=list)
    hard_state: HardState = field(default_factory=lambda: HardState(1, None))
    applied_index: int = 1
    keys: dict[bytes, bytes] = field(default_factory=dict)

    @property
    def last_index(self) -> int:
        return len(self.log) + 1

    def apply(self, applied: Entry) -> None:
        key, _, value = applied.payload.partition(b"=")
        self.keys[key] = value
        self.applied_index = applied.index


class StoreMachine(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.parent = Path(tempfile.mkdtemp())
        self.now = Model()
        self.durable = Model()
        self.refusing = False
        self.open()

    def open(self) -> None:
        self.store = open_member(self.parent / "data")
        self.writer = WriterUnderTest(self.store, self.apply)

    def apply(self, transaction: WriteTransaction, applied: Entry) -> bytes:
        result = put_payload(transaction, applied)
        if self.refusing:
            raise LookupError("crash")
        return result

    def log(self, **job: object) -> None:
        submitted = self.writer.submit(**job)
        assert self.writer.next_logged() == [submitted]

    @rule(payloads=st.lists(PAYLOADS, min_size=1, max_size=4), back=st.integers(0, 3), term=st.integers(0, 2))
    def append(self, payloads: list[bytes], back: int, term: int) -> None:
        """As a follower does: from any index after the applied index."""
        first = max(self.now.applied_index + 1, self.now.last_index + 1 - back)
        term = self.now.hard_state.term + term
        entries = [entry(first + position, payload, term) for position, payload in enumerate(payloads)]
        self.now.hard_state = HardState(term, None)
        self.now.log[first - 2 :] = entries
        self.log(hard_state=self.now.hard_state, entries=entries)

    @rule(candidate=st.integers(1, (1 << 64) - 1))
    def vote(self, candidate: int) -> None:
        self.now.hard_state = HardState(self.now.hard_state.term + 1, candidate)
        self.log(hard_state=self.now.hard_state)

    @precondition(lambda self: self.now.applied_index < self.now.last_index)
    @rule(count=st.integers(1, 5))
    def apply_some(self, count: int) -> None:
        first = self.now.applied_index - 1
        committed = self.now.log[first : first + count]
        self.writer.submit(committed=committed)
        for applied in committed:
            self.now.apply(applied)

    @precondition(lambda self: self.durable.applied_index < self.now.applied_index)
    @rule()
    def flush(self) -> None:
        self.writer.submit(flush_now=True)
        assert self.writer.next_visible() == self.now.applied_index
        self.durable = copy.deepcopy(self.now)

    @rule()
    def restart(self) -> None:
        """An orderly end commits what was applied."""
        self.writer.close()
        self.durable = copy.deepcopy(self.now)
        self.store.close()
        self.open()
        self.check_recovery()

    @rule(payload=PAYLOADS)
    def crash(self, payload: bytes) -> None:
        """In the middle of applying: nothing since the last commit is left."""
        self.refusing = True
        self.now.log.append(entry(self.now.last_index + 1, payload, self.now.hard_state.term))
        self.log(entries=self.now.log[-1:])
        with pytest.raises(LookupError):
            self.writer.submit(committed=[self.now.log[self.now.applied_index - 1]])
        self.refusing = False
        self.writer.close()
        self.store.close()
        self.now.applied_index = self.durable.applied_index
        self.now.keys = self.durable.keys.copy()
        self.open()
        self.check_recovery()

    def check_recovery(self) -> None:
        recovered = self.store.recover()
        assert recovered.hard_state == self.now.hard_state
        assert recovered.applied_index == recovered.base_index == self.now.applied_index
        assert recovered.entries == self.now.log[self.now.applied_index - 1 :]
        verification = verify(self.store)
        assert verification.problems == ()
        assert verification.log_entries == self.now.last_index
        assert self.store.load_entries(2, 1 << 30) == (1, self.now.log)

    @invariant()
    def readers_see_what_is_durable(self) -> None:
        with self.store.read() as reader:
            assert dict(reader.scan("keys", b"")) == self.durable.keys
            assert reader.applied_index == self.durable.applied_index

    def teardown(self) -> None:
        if hasattr(self, "writer"):
            self.writer.close()
            self.store.close()
            shutil.rmtree(self.parent)


# Each example opens files and syncs them.
StoreMachine.TestCase.settings = settings(
    max_examples=settings.default.max_examples // 4, stateful_step_count=25
)
TestStoreMachine = pytest.mark.slow(StoreMachine.TestCase)


def test_a_sample_of_histories() -> None:
    run_state_machine_as_test(StoreMachine, settings=settings(max_examples=4, stateful_step_count=25))
