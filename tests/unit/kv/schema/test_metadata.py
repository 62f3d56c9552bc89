"""The state machine's own record: one of another format stops the node."""

import pytest

from raftd.kv.schema.log_entry import NewerFormat
from raftd.kv.schema.metadata import STATE, State
from tests.support.kv.memory_transaction import MemoryTransaction

KEY = b"state"


def test_a_state_survives_its_encoding() -> None:
    transaction = MemoryTransaction([STATE])
    state = State(9, 4, 1_000, 3, 2, 2_000, 5, 4, 7)
    state.save(transaction)
    assert State.load(transaction) == state


def test_a_missing_record_means_an_empty_store() -> None:
    assert State.load(MemoryTransaction([STATE])) == State(revision=1, compacted_revision=-1)


@pytest.mark.parametrize("version", [5, 14])
def test_a_state_of_another_format_stops_the_node(version: int) -> None:
    """An older one too: the tables that it speaks of were laid out differently."""
    transaction = MemoryTransaction([STATE])
    transaction.put(STATE, KEY, (version, 9, -1, 1_000, 3, 2, 2_000, 0, 0, 0))
    with pytest.raises(NewerFormat):
        State.load(transaction)
