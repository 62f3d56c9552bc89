"""Invariants of the state machine's tables after every entry; raises AssertionError with the one that is
broken."""

from raftd.kv.mvcc.compaction import compaction_pending
from raftd.kv.mvcc.store import ANCHOR_INTERVAL
from raftd.kv.schema.key_encoding import HISTORY, KEYS, LINKS, find
from raftd.kv.schema.lease_rows import LEASE_KEYS, all_leases
from raftd.kv.schema.log_entry import Result
from raftd.kv.schema.metadata import State
from raftd.kv.schema.version_rows import (
    CREATED,
    DELETED,
    REVISIONS,
    change_of,
    key_of,
    key_value_of,
    main_and_sub,
    parsed,
    previous_of,
)
from raftd.kv.sessions import RESULTS, SESSION_AGES, SESSIONS, results_in
from tests.support.kv.memory_transaction import MemoryTransaction

_END = b"\xff" * 17


def check_tables(transaction: MemoryTransaction) -> None:
    """All that the modules of `raftd.kv` name."""
    check_sessions(transaction)
    check_versions(transaction)
    check_leases(transaction)


def check_versions(transaction: MemoryTransaction) -> None:
    """`keys`, `history` and `revisions` say the same; of what is compacted nothing is left but what reads at
    the compacted revision need (hazard 31)."""
    state = State.load(transaction)
    walked = (state.compaction_main, state.compaction_sub)
    history: dict[bytes, list[tuple[int, int, bool]]] = {}
    anchors = set()
    for revision_key, row in transaction.scan(REVISIONS, b"", None):
        encoded_key = find(transaction, key_of(row))
        assert encoded_key is not None
        main, sub = main_and_sub(revision_key)
        key_value = parsed(row)
        assert row.endswith(key_value.SerializeToString()), "not as protobuf writes it"
        # A row without a KeyValue marks a revision that was bumped.
        assert (key_value.key, key_value.mod_revision) == (key_of(row), main if key_value_of(row) else 0)
        assert (change_of(row) == CREATED) == (key_value.version == 1)
        is_tombstone = change_of(row) == DELETED
        versions = history.setdefault(encoded_key, [])
        previous = main_and_sub(previous_of(row))
        if versions and not versions[-1][2]:
            assert previous == versions[-1][:2]
        else:
            assert previous == (0, 0) or previous < (state.compacted_revision, 0)
        versions.append((main, sub, is_tombstone))
        if is_tombstone or key_value.version % ANCHOR_INTERVAL == 0:
            anchors.add(encoded_key + revision_key)
    assert anchors == {row for row, mark in transaction.scan(HISTORY, b"", None) if mark == ()}
    links = [
        {key: row for key, row in transaction.scan(table, b"", None) if type(row) is bytes}
        for table in (KEYS, HISTORY, LINKS)
    ]
    assert links[0] == links[1] == links[2]
    assert state.has_links == bool(links[0]) or (state.has_links and compaction_pending(state))
    assert len(set(links[0].values())) == len(links[0]), "two links share a node"
    if state.sweep_cursor == b"":
        used_nodes = {row[:8] for row in (*history, *links[0])} - {bytes(8)}
        assert set(links[0].values()) == used_nodes, "a link leads to nothing"
    live = {}
    for encoded_key, row in transaction.scan(KEYS, b"", None):
        if type(row) is tuple:
            _, main, sub, _, _ = row
            live[encoded_key] = (main, sub, False)
    latest = {encoded_key: versions[-1] for encoded_key, versions in history.items()}
    assert {encoded_key: version for encoded_key, version in latest.items() if not version[2]} == live
    compacted = min(walked, (state.compacted_revision, 0))
    for versions in history.values():
        old = [version for version in versions if version[:2] < compacted]
        assert len(old) <= 1, f"superseded: {old}"
        assert not any(tombstone for _, _, tombstone in old), f"deleted: {old}"


def check_leases(transaction: MemoryTransaction) -> None:
    """The invariant of `raftd.kv.schema.lease_rows`."""
    leases = {lease.id for lease in all_leases(transaction)}
    assert State.load(transaction).lease_count == len(leases)
    named = set()
    for encoded_key, row in transaction.scan(KEYS, b"", None):
        if type(row) is tuple:
            lease = row[4]
            if lease:
                named.add((lease, encoded_key))
    rows = {
        (int.from_bytes(row[:8], "big", signed=True), row[8:])
        for row, _ in transaction.scan(LEASE_KEYS, b"", None)
    }
    assert rows == named
    assert {lease for lease, _ in named} <= leases


def check_sessions(transaction: MemoryTransaction) -> None:
    """The invariants that `raftd.kv.sessions` names."""
    ages = {key[8:]: key[:8] for key, _ in transaction.scan(SESSION_AGES, b"", None)}
    sessions = dict(transaction.scan(SESSIONS, b"", None))
    assert State.load(transaction).session_count == len(sessions)
    assert ages.keys() == sessions.keys()
    for key, (first_outstanding, last_used_ms, kept_bytes, highest, rows) in sessions.items():
        assert ages[key] == last_used_ms.to_bytes(8, "big")
        kept: dict[int, bytes] = {}
        known: set[int] = set()
        found = []
        for row_key, row in transaction.scan(RESULTS, key, key + _END):
            results = results_in(int.from_bytes(key, "big"), row)
            numbers = list(results)
            assert max(numbers) == int.from_bytes(row_key[8:], "big") >= first_outstanding
            assert max(numbers) <= highest
            assert known.isdisjoint(numbers)
            known |= results.keys()
            bodies = {result[1]: result[4] for result in row if len(result) == len(Result._fields)}
            found.append((max(numbers), sum(map(len, bodies.values()))))
            kept |= bodies
        assert tuple(found) == rows
        assert kept_bytes == sum(map(len, kept.values()))
    owners = {key[:8] for key, _ in transaction.scan(RESULTS, b"", None)}
    assert owners <= sessions.keys(), "results of a session that has ended"
