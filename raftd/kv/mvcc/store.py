"""Multi-version concurrency control (MVCC): every key with all its versions, as in etcd.

A write never overwrites. Each write transaction gets the next *revision*, its changes get the sub-revisions
0, 1, 2, ..., and each change adds a *version*; a delete adds a *tombstone*. A read at revision R sees each
key's newest version up to R:

    revision   2        3        4        5
    key a      put 1 <----------- put 3 <- tombstone       at revision 3: a = 1, b = 2
    key b               put 2                              at revision 5: b = 2

Three tables hold this:

    revisions  revision key                 -> the version, with its value and a pointer to its predecessor
    keys       encoded key                  -> the metadata of the live version; no row for a deleted key
    history    encoded key + revision key   -> (): an *anchor*

Watches read `revisions` in order. Reads of the latest state go through `keys`. A read of a past revision
follows the predecessor pointers back, starting at the first anchor that is newer than that revision, or else
at the live version. So most puts need not write to `history`, where each would dirty a page of its own.

Invariants:
- Every tombstone has an anchor, and so does every `ANCHOR_INTERVAL`th version since a key was created. A
  lookup therefore follows at most that many pointers.
- Reads below `State.compacted_revision` are refused; `raftd.kv.mvcc.compaction` removes their rows later.
- A live key with a lease has a row in `lease_keys` (`raftd.kv.schema.lease_rows`).

The trade-off: a sparse `history` saves a put one page, but a read of an old revision follows up to eight
pointers.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, groupby, islice
from operator import itemgetter
from typing import Final, cast

from raftd.kv.mvcc.count_cache import CountCache
from raftd.kv.mvcc.lazy_delete import delete_live, finish_lease, finish_oldest
from raftd.kv.mvcc.masked_view import masked, masked_transaction
from raftd.kv.mvcc.range_tombstone import LeaseTombstone, RangeTombstone
from raftd.kv.mvcc.version_cache import VersionCache
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS, REVISION_BYTES
from raftd.kv.schema.lease_rows import (
    Lease,
    all_leases,
    attach,
    attached,
    attached_from,
    detach,
    find_lease,
    key_span,
)
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, Reader, Transaction, in_columns, next_rows
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_REVISION_KEY,
    REVISIONS,
    KeyRow,
    change_of,
    in_reply,
    key_of,
    key_value_of,
    live_revision_key,
    live_revision_keys,
    parsed,
    previous_of,
    put_row,
    revision_key_of,
)
from raftd.kv.schema.write_batch import Change, WriteBatch
from raftd.shared.bulk import in_batches, merge_sorted, yield_gil
from raftd.shared.errors import COMPACTED, FUTURE_REVISION
from raftd.shared.etcd.key_ranges import KeyRange, range_of, range_with
from raftd.shared.pb import kv_pb2

ANCHOR_INTERVAL: Final = 8
SEARCHED_ANCHORS_MAX: Final = 20_000
"""The most anchors that are searched for the deletes in a range."""
BYTES_PER_LOOKUP: Final = 1024
"""Reading this much of a large value counts as one more lookup."""
DELETE_BATCH_KEYS: Final = 1024
"""Keys that an eager delete passes to the tables in one call; more would hold the GIL for too long."""
LAZY_DELETIONS_MAX: Final = 8
"""If this many lazy deletions are unfinished, a new one first finishes the oldest, because each of them slows
down all readers."""
REPORTED_VERSIONS_MAX: Final = 8192
"""The most versions of one entry that `MvccStore.new_versions` reports."""
READ_BATCH_VERSIONS: Final = 64
"""Versions that are read in one call; each may have a value of megabytes."""
_END_OF_HISTORY: Final = b"\xff" * REVISION_BYTES
"""Sorts after every revision key, because a revision has 63 bits."""
assert len(NO_REVISION_KEY) == REVISION_BYTES


_key_row_of: Final[Callable[[tuple[bytes, KeyRow]], KeyRow]] = itemgetter(1)
"""Return the metadata from a (key, value) pair of `keys`."""


def _anchor_revision_key(anchor: tuple[bytes, object]) -> bytes:
    key, _ = anchor
    return key[-REVISION_BYTES:]


def _is_delete(version: tuple[bytes, bytes]) -> bool:
    _, row = version
    return bool(change_of(row) == DELETED)


def has_anchor(row: bytes) -> bool:
    """Return True if the version with this row has an anchor in `history`."""
    return change_of(row) == DELETED or parsed(row).version % ANCHOR_INTERVAL == 0


def interval(key: bytes, range_end: bytes) -> KeyRange | None:
    """Return the range that etcd's (key, range_end) denotes; None for a single key."""
    return range_of(key, range_end) if range_end else None


class View:
    """A read-only snapshot of the store."""

    def __init__(
        self,
        reader: Reader,
        state: State,
        counts: CountCache | None = None,
        version_cache: VersionCache | None = None,
    ) -> None:
        self.reader = masked(reader, state)
        self._state = state
        self.counts = counts or CountCache()
        self._version_cache = version_cache

    @property
    def has_links(self) -> bool:
        """True if `keys` may contain trie links besides live keys."""
        return self._state.has_links

    @property
    def revision(self) -> int:
        return self._state.revision

    @property
    def compacted_revision(self) -> int:
        return self._state.compacted_revision

    def are_short(self, keys: KeyRange) -> bool:
        """Return True if the range has no trie link, and so no long key at any readable revision."""
        if not self.has_links:
            return True
        return next(self.reader.scan(key_encoding.LINKS, *key_encoding.bounds(*keys)), None) is None

    def exists(self, key: bytes) -> bool:
        encoded_key = key_encoding.find(self.reader, key)
        return encoded_key is not None and self.reader.get(KEYS, encoded_key) is not None

    def lease_exists(self, lease_id: int) -> bool:
        """Return True if a put may use this lease; 0 means no lease."""
        return lease_id == 0 or self.find_lease(lease_id) is not None

    def find_lease(self, lease_id: int) -> Lease | None:
        return find_lease(self.reader, lease_id)

    def all_leases(self) -> Iterator[Lease]:
        return all_leases(self.reader)

    def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        """Return the live version of `key`."""
        row = next(self._live_row(key), None)
        if row is None:
            return None
        _, key_row = row
        return parsed(self._version_row(live_revision_key(key_row)))

    def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the live version of each key, encoded as by `in_reply`; b"" for a missing key."""
        encoded_keys = [key_encoding.find(self.reader, key) for key in keys]
        encodable = [encoded for encoded in encoded_keys if encoded is not None]
        lookups = zip(encodable, self.reader.get_all(KEYS, encodable), strict=True)
        key_rows = {encoded: live for encoded, live in lookups if live is not None}
        versions = dict(zip(key_rows, self.in_reply(list(key_rows.values())), strict=True))
        return [b"" if encoded is None else versions.get(encoded, b"") for encoded in encoded_keys]

    def key_values(self, key: bytes, range_end: bytes) -> Iterator[kv_pb2.KeyValue]:
        """Yield the live versions of the range, in key order."""
        return map(kv_pb2.KeyValue.FromString, self.serialized(key, range_end))

    def serialized(self, key: bytes, range_end: bytes) -> Iterator[bytes]:
        """Like `key_values`, but yield serialized KeyValues."""
        for _, key_rows in self._live_columns(key, range_end):
            for part in in_batches(key_rows, READ_BATCH_VERSIONS):
                yield from self.versions(live_revision_keys(part))

    def few_rows(self, key: bytes, range_end: bytes, most: int) -> dict[bytes, KeyRow] | None:
        """Return the live keys of the range with their metadata; None if there are more than `most`."""
        encoded_keys, key_rows = next_rows(self._live_columns(key, range_end), most + 1)
        if len(encoded_keys) > most:
            return None
        return dict(zip(self.keys_of(encoded_keys, key_rows), key_rows, strict=True))

    def _live_columns(
        self, key: bytes, range_end: bytes
    ) -> Iterator[tuple[Sequence[bytes], Sequence[KeyRow]]]:
        """Like `live`, in batches."""
        keys = interval(key, range_end)
        if keys is None:
            return in_columns(self._live_row(key))
        return key_encoding.columns(self.reader, keys.start, keys.end, self.has_links)

    def versions(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        """Return the serialized KeyValues with these revision keys."""
        return list(map(key_value_of, self._rows_at(revision_keys)))

    def in_reply(self, key_rows: Sequence[KeyRow]) -> list[bytes]:
        """Return the versions that these rows of `keys` refer to, as elements of `RangeResponse.kvs`."""
        return (
            self._read_in_reply(key_rows)
            if self._version_cache is None
            else self._version_cache.get_all(key_rows, self._read_in_reply)
        )

    def _read_in_reply(self, key_rows: Sequence[KeyRow]) -> list[bytes]:
        return in_reply(self.versions(live_revision_keys(key_rows)))

    def _rows_at(self, revision_keys: Sequence[bytes]) -> list[bytes]:
        rows = self.reader.get_all(REVISIONS, revision_keys)
        assert None not in rows, f"table {REVISIONS} lacks one of {len(revision_keys)} versions"
        return rows

    def readable(self, revision: int) -> int:
        """Resolve a request's revision; ≤ 0 means the current one. Raises Status if it is compacted or in the
        future."""
        if revision > self.revision:
            raise FUTURE_REVISION.status()
        if revision <= 0:
            revision = self.revision
        if revision < self.compacted_revision:
            raise COMPACTED.status()
        return revision

    def through(self, wrap: Callable[[Reader], Reader]) -> View:
        """Return the same view with its reader wrapped."""
        view = View(self.reader, self._state, self.counts, self._version_cache)
        view.reader = wrap(self.reader)
        return view

    def look(self, key: bytes, range_end: bytes, revision: int, values: float) -> None:
        """Read all rows that a range would, so that a wrapped reader can count them. Only the first `values`
        values are read."""
        revision_keys: Iterable[bytes]
        if revision <= 0 or revision == self.revision:
            columns = self._live_columns(key, range_end)
            revision_keys = chain.from_iterable(map(live_revision_keys, map(itemgetter(1), columns)))
        else:
            revision_keys = self.revision_keys(key, range_end, revision)
        for part in in_batches(revision_keys, READ_BATCH_VERSIONS):
            if values > 0:
                self._rows_at(part[: int(min(values, len(part)))])
            values -= len(part)

    def live(self, key: bytes, range_end: bytes) -> Iterator[tuple[bytes, KeyRow]]:
        """Yield the rows of `keys` for the range, in key order."""
        keys = interval(key, range_end)
        if keys is None:
            return self._live_row(key)
        return key_encoding.walk(self.reader, KEYS, keys.start, keys.end)

    def revision_keys(self, key: bytes, range_end: bytes, revision: int) -> Iterator[bytes]:
        """Yield the revision keys of the range's versions at `revision`, in key order. The revision must be
        readable."""
        if revision == self.revision:
            return map(live_revision_key, map(_key_row_of, self.live(key, range_end)))
        keys = interval(key, range_end)
        return (
            self._revision_key_at(key, revision) if keys is None else self._revision_keys_at(keys, revision)
        )

    def _live_row(self, key: bytes) -> Iterator[tuple[bytes, KeyRow]]:
        encoded_key = key_encoding.find(self.reader, key)
        live = None if encoded_key is None else self.reader.get(KEYS, encoded_key)
        if encoded_key is not None and live is not None:
            yield encoded_key, live

    def _revision_key_at(self, key: bytes, revision: int) -> Iterator[bytes]:
        """Yield the revision key of the version that `key` had at `revision`, if it had one."""
        encoded_key = key_encoding.find(self.reader, key)
        if encoded_key is None:
            return
        first_too_new = revision_key_of(revision + 1, 0)
        live = self.reader.get(KEYS, encoded_key)
        revision_key = NO_REVISION_KEY if live is None else live_revision_key(live)
        if live is None or revision_key >= first_too_new:
            newer_anchor = next(
                self.reader.scan(HISTORY, encoded_key + first_too_new, encoded_key + _END_OF_HISTORY), None
            )
            if newer_anchor is not None:
                revision_key = _anchor_revision_key(newer_anchor)
        revision_key = self.version_before(revision_key, first_too_new)
        if revision_key != NO_REVISION_KEY:
            yield revision_key

    def _revision_keys_at(self, keys: KeyRange, revision: int) -> Iterator[bytes]:
        """Like `_revision_key_at`, for each key of a range."""
        first_too_new = revision_key_of(revision + 1, 0)
        current_key = b""
        # Where the walk back begins for the current key: at its first anchor that is too new, or else at its
        # live version.
        revision_key, is_anchor = NO_REVISION_KEY, False
        for row, live, table in key_encoding.walk_both(self.reader, keys.start, keys.end):
            encoded_key = row if table == KEYS else row[:-REVISION_BYTES]
            if encoded_key != current_key:
                if (revision_key := self.version_before(revision_key, first_too_new)) != NO_REVISION_KEY:
                    yield revision_key
                current_key, revision_key, is_anchor = encoded_key, NO_REVISION_KEY, False
            if table == KEYS:
                revision_key = live_revision_key(live)
            elif not is_anchor and row[-REVISION_BYTES:] >= first_too_new:
                revision_key, is_anchor = row[-REVISION_BYTES:], True
        if (revision_key := self.version_before(revision_key, first_too_new)) != NO_REVISION_KEY:
            yield revision_key

    def versions_of(self, key: bytes, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield one key's rows of `revisions` with start ≤ revision key < end. `start` must not be
        compacted."""
        encoded_key = key_encoding.find(self.reader, key)
        if encoded_key is None:
            return
        anchors = self.reader.scan(HISTORY, encoded_key + start, encoded_key + _END_OF_HISTORY)
        live = self.reader.get(KEYS, encoded_key)
        live_version = () if live is None else (live_revision_key(live),)
        for revision_key in chain(map(_anchor_revision_key, anchors), live_version):
            # Walk back to the previous anchor, or to the key's creation.
            rows: list[tuple[bytes, bytes]] = []
            while revision_key >= start and (row := self.reader.get(REVISIONS, revision_key)) is not None:
                rows.append((revision_key, row))
                revision_key = previous_of(row)
            for version_key, version_row in reversed(rows):
                if version_key >= end:
                    return
                yield version_key, version_row
                start = version_key + b"\0"

    def versions_in(
        self, ranges: Iterable[KeyRange], start: bytes, end: bytes, lookups_max: int
    ) -> Iterator[tuple[bytes, bytes]] | None:
        """Return the rows of `revisions` of the keys in these ranges, with start ≤ revision key < end, in
        order. Return None if finding them takes more than `lookups_max` lookups. `start` must not be
        compacted."""
        # Each version is live, has an anchor, or can be reached through the predecessors of such a version.
        chain_heads: list[bytes] = []
        for keys in ranges:
            lookups_max -= 1
            for row, live, table in key_encoding.walk_both(self.reader, keys.start, keys.end):
                revision_key = live_revision_key(live) if table == KEYS else row[-REVISION_BYTES:]
                lookups_max -= 1
                if revision_key >= start:
                    chain_heads.append(revision_key)
                    lookups_max -= 1 if table == KEYS else ANCHOR_INTERVAL
                if lookups_max < 0:
                    return None
        revision_keys: set[bytes] = set()
        for head in chain_heads:
            revision_key = head
            while (
                revision_key >= start
                and revision_key != NO_REVISION_KEY
                and revision_key not in revision_keys
            ):
                revision_keys.add(revision_key)
                version = self._version_row(revision_key)
                lookups_max -= len(version) // BYTES_PER_LOOKUP
                if lookups_max < 0:
                    return None
                revision_key = previous_of(version)
        return self._rows_one_by_one(
            sorted([revision_key for revision_key in revision_keys if revision_key < end])
        )

    def deletes_of(self, keys: KeyRange, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]] | None:
        """Return the tombstone rows of these keys with start ≤ revision key < end. Return None if there may
        be so many that a scan of all rows is as fast. `start` must not be compacted."""
        anchors = list(islice(key_encoding.walk(self.reader, HISTORY, *keys), SEARCHED_ANCHORS_MAX + 1))
        if len(anchors) > SEARCHED_ANCHORS_MAX:
            return None
        revision_keys = sorted(anchor[-REVISION_BYTES:] for anchor, _ in anchors)
        rows = self._rows_one_by_one(
            [revision_key for revision_key in revision_keys if start <= revision_key < end]
        )
        return filter(_is_delete, rows)

    def _rows_one_by_one(self, revision_keys: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Read the rows one at a time, because the rows of puts may be large."""
        for revision_key in revision_keys:
            row: bytes | None = self.reader.get(REVISIONS, revision_key)
            if row is not None:
                yield revision_key, row

    def version_before(self, revision_key: bytes, first_too_new: bytes) -> bytes:
        """Follow predecessors from a version to the first one that is older than `first_too_new`. Return its
        revision key, or NO_REVISION_KEY."""
        while revision_key >= first_too_new:
            revision_key = previous_of(self._version_row(revision_key))
        return revision_key

    def _version_row(self, revision_key: bytes) -> bytes:
        row: bytes | None = self.reader.get(REVISIONS, revision_key)
        assert row is not None, f"table {REVISIONS} lacks {revision_key.hex()}"
        return row

    def keys_of_lease(self, lease_id: int) -> Iterator[bytes]:
        """Yield the keys attached to a lease, sorted."""
        keys = self._attached_keys(lease_id)
        return merge_sorted(keys, bytes) if self.has_links else keys  # short keys are stored in their order

    def _attached_keys(self, lease_id: int) -> Iterator[bytes]:
        for encoded_keys in in_batches(attached_from(self.reader, lease_id, b""), ROWS_IN_COLUMNS):
            rows = zip(encoded_keys, self.reader.get_all(KEYS, encoded_keys), strict=True)
            yield from [self.key_of(encoded_key, live) for encoded_key, live in rows if live is not None]

    def is_lease_within(self, lease_id: int, ranges: list[KeyRange]) -> bool:
        """Return True if all keys of a lease lie within these merged ranges. It seeks past each range, so the
        cost grows with the ranges and not with the keys, except for long keys."""
        encoded_keys = attached_from(self.reader, lease_id, b"")
        while (encoded_key := next(encoded_keys, None)) is not None:
            live = self.reader.get(KEYS, encoded_key)
            if live is None:
                continue
            permitted = range_with(ranges, self.key_of(encoded_key, live))
            if permitted is None:
                return False
            if key_encoding.are_short([encoded_key]):
                _, end = key_encoding.bounds(*permitted)
                encoded_keys = attached_from(self.reader, lease_id, end)
        return True

    def keys_of(self, encoded_keys: Sequence[bytes], key_rows: Sequence[KeyRow]) -> Sequence[bytes]:
        """Decode the keys of rows of `keys`."""
        if not self.has_links or key_encoding.are_short(encoded_keys):
            return key_encoding.short_keys(encoded_keys)
        keys = list(map(key_encoding.short_key, encoded_keys))
        revision_keys = [
            live_revision_key(live) for key, live in zip(keys, key_rows, strict=True) if key is None
        ]
        long_keys: list[bytes] = []
        for first in range(0, len(revision_keys), READ_BATCH_VERSIONS):
            long_keys += map(key_of, self._rows_at(revision_keys[first : first + READ_BATCH_VERSIONS]))
        next_long_keys = iter(long_keys)
        return [next(next_long_keys) if key is None else key for key in keys]

    def key_of(self, encoded_key: bytes, live: KeyRow) -> bytes:
        """Decode the key of a row of `keys`."""
        key = key_encoding.short_key(encoded_key)
        return key_of(self._version_row(live_revision_key(live))) if key is None else key


class MvccStore(View):
    """The writable store while an entry is applied. All changes until `end` share one revision."""

    def __init__(self, transaction: Transaction, state: State) -> None:
        super().__init__(transaction, state)
        self._tables = transaction
        """The unmasked tables, which include the pending rows of lazy deletions."""
        self._transaction = masked_transaction(transaction, state)
        self._change_count = 0
        """The changes of the current write transaction; also its next sub-revision."""
        self._new_versions: list[dict[bytes, bytes]] = []
        self._version_count = 0
        self.deleted: KeyRange | None = None
        """The key range of this entry's lazy deletion."""
        self.missed_deletes = False
        """True if a write set deleted a key that does not exist on this replica."""
        self._finished_version_batches = 0
        """The number of elements of `_new_versions` that belong to finished write transactions."""

    @property
    def new_versions(self) -> Sequence[Mapping[bytes, bytes]] | None:
        """The rows that this object has added to `revisions`, in order; None if there are too many."""
        return self._new_versions if self._version_count <= REPORTED_VERSIONS_MAX else None

    @property
    def revision(self) -> int:
        """The revision at which reads see the current write transaction's own changes."""
        return self._state.revision + (1 if self._change_count else 0)

    @property
    def has_changes(self) -> bool:
        return self._change_count > 0

    def forget_changes(self) -> None:
        """Reset the bookkeeping after the current write transaction has been rolled back."""
        self._change_count = 0
        self.deleted = None
        del self._new_versions[self._finished_version_batches :]

    def end(self) -> None:
        """End a write transaction. If it changed anything, its revision becomes the current one."""
        if self._change_count:
            self._state.revision += 1
            self._change_count = 0
            self._finished_version_batches = len(self._new_versions)

    def write_batch(self, batch: WriteBatch) -> None:
        """Write the write sets of whole commands, and advance the revision."""
        assert not self._change_count
        self._write(batch.keys, batch.values, batch.leases, batch.positions)
        self._state.revision += batch.revisions
        self._finished_version_batches = len(self._new_versions)

    def write_in_revision(self, changes: Sequence[Change]) -> None:
        """Write changes of the current command, at its next sub-revisions."""
        positions = [(change.revision, sub) for sub, change in enumerate(changes, self._change_count)]
        self._write(
            [change.key for change in changes],
            [change.value for change in changes],
            [change.lease for change in changes],
            positions,
        )
        self._change_count += len(changes)

    def _write(
        self,
        keys: list[bytes],
        values: list[bytes | None],
        leases: list[int],
        positions: list[tuple[int, int]],
    ) -> None:
        """Write changes in order, each at its revision and sub-revision. A value of None deletes the key."""
        end = 0
        for is_delete, run in groupby([value is None for value in values]):
            start, end = end, end + len(list(run))
            if is_delete:
                self._write_deletes(keys[start:end], positions[start:end])
            else:
                puts = cast(list[bytes], values[start:end])
                self._write_puts(keys[start:end], puts, leases[start:end], positions[start:end])

    def _write_deletes(self, keys: Sequence[bytes], positions: Sequence[tuple[int, int]]) -> None:
        encoded_keys = key_encoding.encode_keys(self._transaction, keys, self._state)
        key_rows = self._transaction.get_all(KEYS, encoded_keys)
        if None in key_rows:
            self.missed_deletes = True
            exists = [live is not None for live in key_rows]
            keys, positions = list(compress(keys, exists)), list(compress(positions, exists))
            encoded_keys, key_rows = list(compress(encoded_keys, exists)), list(compress(key_rows, exists))
        self._insert_versions(delete_live(self._transaction, encoded_keys, key_rows, keys, positions))

    def _write_puts(
        self, keys: list[bytes], values: list[bytes], leases: list[int], positions: list[tuple[int, int]]
    ) -> None:
        transaction = self._transaction
        encoded_keys = key_encoding.encode_keys(transaction, keys, self._state)
        key_rows = dict(zip(encoded_keys, transaction.get_all(KEYS, encoded_keys), strict=True))
        new_keys = [encoded_key for encoded_key, key_row in key_rows.items() if key_row is None]
        versions: dict[bytes, bytes] = {}
        anchors: dict[bytes, tuple[()]] = {}
        for encoded_key, key, value, lease, (revision, sub) in zip(
            encoded_keys, keys, values, leases, positions, strict=True
        ):
            # `key_rows` is updated as we go, because a key may be put twice.
            create_revision, old_revision, old_sub, version, old_lease = key_rows[encoded_key] or (
                revision,
                0,
                0,
                0,
                0,
            )
            key_rows[encoded_key] = (create_revision, revision, sub, version + 1, lease)
            revision_key, previous = revision_key_of(revision, sub), revision_key_of(old_revision, old_sub)
            versions[revision_key] = put_row(
                previous, key, value, create_revision, revision, version + 1, lease
            )
            if (version + 1) % ANCHOR_INTERVAL == 0:
                anchors[encoded_key + revision_key] = ()
            if old_lease and old_lease != lease:
                detach(transaction, old_lease, encoded_key)
            if lease and old_lease != lease:
                attach(transaction, lease, encoded_key)
        if new_keys:
            transaction.insert_all(KEYS, {encoded_key: key_rows.pop(encoded_key) for encoded_key in new_keys})
        transaction.put_all(KEYS, key_rows)
        self._insert_versions(versions)
        transaction.insert_all(HISTORY, anchors)

    def _insert_versions(self, versions: dict[bytes, bytes]) -> None:
        self._transaction.insert_all(REVISIONS, versions)
        self._version_count += len(versions)
        if self._version_count <= REPORTED_VERSIONS_MAX:
            self._new_versions.append(versions)
        else:
            self._new_versions = []  # free their memory

    def delete_range(self, key: bytes, range_end: bytes, eager_max: float = math.inf) -> int:
        """Delete every live key of the range, in order, each at its own sub-revision, and return their
        number. More than `eager_max` keys are deleted lazily; nothing else may then be written at this
        revision."""
        changes_before = self._change_count
        keys = interval(key, range_end)
        live_columns = self._live_columns(key, range_end)
        rows_max = DELETE_BATCH_KEYS if eager_max == math.inf else int(eager_max) + 1
        encoded_keys, key_rows = next_rows(live_columns, rows_max)
        if keys is not None and len(encoded_keys) > eager_max and self.are_short(keys):
            count = self._transaction.count_between(KEYS, *key_encoding.bounds(*keys))
            return self._delete_lazily(keys, count)
        while encoded_keys:
            self._delete(encoded_keys, key_rows)
            encoded_keys, key_rows = next_rows(live_columns, DELETE_BATCH_KEYS)
        return self._change_count - changes_before

    def _delete_lazily(self, keys: KeyRange, count: int, lease_id: int = 0) -> int:
        """Write a range tombstone for `count` keys: the whole range or, with `lease_id`, the range's keys
        that are attached to that lease. The range must hold no long keys. Return `count`."""
        assert not self._change_count
        if len(self._state.deletions) == LAZY_DELETIONS_MAX:
            finish_oldest(self._tables, self._state)
        bounds = self._state.revision + 1, 0, *key_encoding.bounds(*keys)
        deletion = LeaseTombstone(*bounds, lease_id) if lease_id else RangeTombstone(*bounds)
        self._state.deletions = (*self._state.deletions, deletion.row())
        self._change_count = count
        self.reader = self._transaction = masked_transaction(self._tables, self._state)
        # The new versions have no rows yet, so make `new_versions` report that there are too many.
        self._version_count = REPORTED_VERSIONS_MAX + 1
        self._new_versions = []
        self.deleted = keys
        return self._change_count

    def delete_attached(self, lease_id: int, eager_max: float = math.inf) -> int:
        """Delete the keys of a lease at one revision, in order, and return their number. More than
        `eager_max` keys are deleted lazily; the caller must then remove the lease."""
        # The id may have been reused while the previous lease's keys are still being deleted.
        finish_lease(self._tables, self._state, lease_id)
        span = key_span(self._transaction, lease_id)
        if (
            span is not None
            and span.keys > eager_max
            and key_encoding.are_short([span.last])  # short keys sort first, so then all are short
        ):
            start, last = key_encoding.short_keys([span.first, span.last])
            keys = KeyRange(start, last + b"\0")
            if self.are_short(keys):
                # If the lease has all keys of the range, use a plain range tombstone, which is faster. Skip
                # the check during other lazy deletions, which make counting slow.
                has_all_keys = (
                    not self._state.deletions
                    and self._transaction.count_between(KEYS, *key_encoding.bounds(*keys)) == span.keys
                )
                return self._delete_lazily(keys, span.keys, 0 if has_all_keys else lease_id)
        encoded_keys = attached(self._transaction, lease_id)
        key_rows: list[KeyRow] = []
        for first in range(0, len(encoded_keys), DELETE_BATCH_KEYS):
            key_rows += self._transaction.get_all(KEYS, encoded_keys[first : first + DELETE_BATCH_KEYS])
        assert None not in key_rows, f"table {KEYS} lacks a key of lease {lease_id}"
        if self.has_links:  # otherwise the rows are already in key order
            in_order = sorted(zip(self.keys_of(encoded_keys, key_rows), encoded_keys, key_rows, strict=True))
            encoded_keys, key_rows = [row for _, row, _ in in_order], [live for _, _, live in in_order]
        self._delete(encoded_keys, key_rows)
        return len(encoded_keys)

    def _delete(self, encoded_keys: Sequence[bytes], key_rows: Sequence[KeyRow]) -> None:
        """Delete live keys, given with their rows in `keys`."""
        transaction, revision = self._transaction, self._state.revision + 1
        for first in range(0, len(encoded_keys), DELETE_BATCH_KEYS):
            yield_gil()
            batch = encoded_keys[first : first + DELETE_BATCH_KEYS]
            batch_rows = key_rows[first : first + DELETE_BATCH_KEYS]
            keys = self.keys_of(batch, batch_rows)
            positions = [
                (revision, sub) for sub in range(self._change_count, self._change_count + len(batch))
            ]
            self._insert_versions(delete_live(transaction, batch, batch_rows, keys, positions))
            self._change_count += len(batch)
