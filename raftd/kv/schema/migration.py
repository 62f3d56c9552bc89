"""Migrates tables that an earlier release wrote.

Only `revisions` has changed since format 5. There, a put was a tuple of key, value, create revision, version,
lease, and the revision and sub-revision of the previous version; a delete had only the key and the previous
version's revision and sub-revision. The migration resumes after a crash. From its first step on, the earlier
release refuses the tables.
"""

from typing import Any, Final

from raftd.kv.schema.key_encoding import KEYS, LINKS
from raftd.kv.schema.metadata import STATE, STATE_KEY, State
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.version_rows import REVISIONS, delete_rows, main_and_sub, put_row, revision_key_of

STEP_ROWS: Final = 8192
STEP_BYTES: Final = 16 << 20
"""With `STEP_ROWS`: the most that one transaction migrates."""
_FROM_FORMAT: Final = 5
_PROGRESS_KEY: Final = b"upgrade"
"""While the migration is unfinished, this row holds the last revision key that was migrated."""
_DELETE_FIELDS: Final = 3


def upgrade_step(transaction: Transaction) -> int:
    """Migrate the next rows, for the caller to flush. Return their number; 0 when the migration is
    finished."""
    state = transaction.get(STATE, STATE_KEY)
    if state is not None and state[0] == _FROM_FORMAT:
        State(*state[1:]).save(transaction)
        transaction.put(STATE, _PROGRESS_KEY, b"")
    done = transaction.get(STATE, _PROGRESS_KEY)
    if done is None:
        return 0
    rows: dict[bytes, bytes] = {}
    size_bytes = 0
    for revision_key, row in transaction.scan(REVISIONS, done + b"\0", None):
        rows[revision_key] = _migrated(revision_key, row)
        size_bytes += len(rows[revision_key])
        if len(rows) == STEP_ROWS or size_bytes > STEP_BYTES:
            break
    for revision_key, version in rows.items():
        transaction.put(REVISIONS, revision_key, version)
    if rows:
        transaction.put(STATE, _PROGRESS_KEY, max(rows))
    else:
        transaction.delete(STATE, _PROGRESS_KEY)
    return len(rows)


def link_step(transaction: Transaction) -> int:
    """Build table `links`, which early versions of format 6 lacked. Return the number of new rows."""
    # With pruning, the table is complete even if it is empty.
    if (
        not State.load(transaction).awaits_pruning
        or next(transaction.scan(LINKS, b"", None), None) is not None
    ):
        return 0
    links = {key: value for key, value in transaction.scan(KEYS, b"", None) if type(value) is bytes}
    transaction.insert_all(LINKS, links)
    return len(links)


def _migrated(revision_key: bytes, row: tuple[Any, ...]) -> bytes:
    revision, _ = main_and_sub(revision_key)
    previous = revision_key_of(*row[-2:])
    if len(row) == _DELETE_FIELDS:
        return delete_rows([previous], [row[0]], [revision])[0]
    key, value, create_revision, version, lease, _, _ = row
    return put_row(previous, key, value, create_revision, revision, version, lease)
