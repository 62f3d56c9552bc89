"""Opens what a power loss has left, and compares it with what was promised."""

from pathlib import Path

from raftd.store import Store, verify
from tests.e2e.torture.crashes.contents import TABLE, apply, entry_at, rows_at
from tests.e2e.torture.crashes.promises import LogState, Promises
from tests.support.kv.directories import open_member, writing


def check_recovery(directory: Path, promises: Promises | None) -> None:
    """Raise unless the store opens, has all that was promised and nothing half, and can continue writing."""
    with open_member(directory) as store:
        recovered = store.recover()
        found = LogState.of(recovered)
        if promises:
            assert store.identity.member_id == promises.member_id, "it has become another member"
            assert any(map(found.agrees_with, promises.logs)), f"the log is {found}"
            assert recovered.applied_index >= promises.applied_index, "committed tables are lost"
        assert all(it == entry_at(it.index, it.term) for it in recovered.entries), "an entry has changed"
        _check_tables(store, recovered.applied_index)
        more = entry_at(found.last_index + 1, found.hard_state.term)
        with writing(store, apply=apply) as writer:
            writer.submit(entries=[more], committed=[*recovered.entries, more])
        _check_tables(store, more.index)


def _check_tables(store: Store, applied_index: int) -> None:
    with store.read() as reader:
        assert dict(reader.scan(TABLE, b"")) == rows_at(applied_index), f"wrong rows at {applied_index}"
    problems = verify(store).problems
    assert not problems, problems
