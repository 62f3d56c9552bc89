"""Carries over the tables that an earlier release has written.

Only `revisions` has changed since format 5: there a version was a tuple of key, value, create revision,
version, lease, and main and sub-revision of the version before; a delete one of key and the last two. The
work goes on where it was when the program ended, and the earlier release refuses the tables from its first
step on.
"""

from typing import Any, Final

from raftd.kv.schema.key_encoding import KEYS, LINKS
from raftd.kv.schema.metadata import STATE, STATE_KEY, State
from raftd.kv.schema.tables import Transaction
from raftd.kv.schema.version_rows import REVISIONS, delete_rows, main_and_sub, place_of, put_row

STEP_ROWS: Final = 8192
STEP_BYTES: Final = 16 << 20
"""One commit carries over no more."""
_FROM_FORMAT: Final = 5
_PROGRESS_KEY: Final = b"upgrade"
"""Its row has the last place that has been carried over, while there is anything left."""
_DELETE_FIELDS: Final = 3


def upgrade_step(transaction: Transaction) -> int:
    """Carry over the next rows, which are then to be committed. Return their number; 0: nothing is left."""
    state = transaction.get(STATE, STATE_KEY)
    if state is not None and state[0] == _FROM_FORMAT:
        State(*state[1:]).save(transaction)
        transaction.put(STATE, _PROGRESS_KEY, b"")
    done = transaction.get(STATE, _PROGRESS_KEY)
    if done is None:
        return 0
    rows: dict[bytes, bytes] = {}
    size_bytes = 0
    for place, row in transaction.scan(REVISIONS, done + b"\0", None):
        rows[place] = _carried_over(place, row)
        size_bytes += len(rows[place])
        if len(rows) == STEP_ROWS or size_bytes > STEP_BYTES:
            break
    for place, version in rows.items():
        transaction.put(REVISIONS, place, version)
    if rows:
        transaction.put(STATE, _PROGRESS_KEY, max(rows))
    else:
        transaction.delete(STATE, _PROGRESS_KEY)
    return len(rows)


def link_step(transaction: Transaction) -> int:
    """Fill table `links`, which the first days of format 6 did not have. Return the number of new rows."""
    if not State.load(transaction).has_links or next(transaction.scan(LINKS, b"", None), None) is not None:
        return 0
    links = {key: value for key, value in transaction.scan(KEYS, b"", None) if type(value) is bytes}
    transaction.insert_all(LINKS, links)
    return len(links)


def _carried_over(place: bytes, row: tuple[Any, ...]) -> bytes:
    revision, _ = main_and_sub(place)
    previous = place_of(*row[-2:])
    if len(row) == _DELETE_FIELDS:
        return delete_rows([previous], [row[0]], [revision])[0]
    key, value, create_revision, version, lease, _, _ = row
    return put_row(previous, key, value, create_revision, revision, version, lease)
