"""Keys with all their versions: etcd's multi-version store over three tables.

    keys       physical key               -> (create revision, mod revision, mod sub-revision, version,
                                             lease) of the live version; no row for a deleted key
    revisions  place: main (8 bytes) + sub (8)  -> the version, see `raftd.kv.schema.version_rows`; the only
    place of a value history    physical key + place       -> (): an anchor, one for each delete of the key,
    and one for every `ANCHOR_INTERVAL`th version since it was created

`revisions` is the order in which watches see events. The latest state is read through `keys`. For an older
one, each version names the place of the one before it, and a reader goes back along these links: from the
first anchor that is too new, or else from the live version, so never over more than `ANCHOR_INTERVAL` of
them. That a put need not write to `history`, which it would do on a page of its own, is the point of it.
A write transaction has one main revision, and its changes the sub-revisions 0, 1, 2, ...
Reads below `State.compacted_revision` are refused at once; `raftd.kv.mvcc.compaction` drops the rows that
nobody can ask for any more. A key put under a lease has a row in `lease_keys` (`raftd.kv.schema.lease_rows`)
while it lives.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, compress, groupby, islice
from operator import itemgetter
from typing import Final, cast

from raftd.kv.mvcc.count_cache import CountCache
from raftd.kv.mvcc.lazy_delete import delete_live, finish_lease, finish_oldest
from raftd.kv.mvcc.masked_view import whole, whole_transaction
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
    extent,
    find_lease,
)
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, Reader, Transaction, in_columns, next_rows
from raftd.kv.schema.version_rows import (
    DELETED,
    NO_PLACE,
    REVISIONS,
    Live,
    change_of,
    in_reply,
    key_of,
    key_value_of,
    parsed,
    place_in,
    place_of,
    places_in,
    previous_of,
    put_row,
)
from raftd.kv.schema.write_set import Change, WriteBatch
from raftd.shared.errors import COMPACTED, FUTURE_REVISION, Status
from raftd.shared.etcd.key_ranges import KeyRange, range_of, range_with
from raftd.shared.pb import kv_pb2

ANCHOR_INTERVAL: Final = 8
ANCHORS_LOOKED_AT: Final = 20_000
"""Anchors of a range among which its deletes are looked for."""
DELETED_AT_ONCE: Final = 1024
"""Keys of a range deletion that are handed to the tables together: more would hold up other threads."""
DELETIONS_UNDER_WAY_MAX: Final = 8
"""One more has to wait for the oldest: readers pay for each."""
VERSIONS_NOTED_MAX: Final = 8192
"""Versions that an entry makes and that `MvccStore.new_versions` tells."""
VERSIONS_READ_AT_ONCE: Final = 64
"""Versions that are read for their keys alone: each may have a value of megabytes."""
_END_OF_HISTORY: Final = b"\xff" * REVISION_BYTES
"""A key above every place, because a main revision has 63 bits."""
assert len(NO_PLACE) == REVISION_BYTES


_live_of: Final[Callable[[tuple[bytes, Live]], Live]] = itemgetter(1)
"""Return the numbers in a row of `keys`."""


def _place_of_anchor(anchor: tuple[bytes, object]) -> bytes:
    key, _ = anchor
    return key[-REVISION_BYTES:]


def has_anchor(row: bytes) -> bool:
    """True if the version with this row in `revisions` has an anchor in `history`."""
    return change_of(row) == DELETED or parsed(row).version % ANCHOR_INTERVAL == 0


def interval(key: bytes, range_end: bytes) -> KeyRange | None:
    """Return the keys of etcd's (key, range_end), or None for a single key."""
    return range_of(key, range_end) if range_end else None


class View:
    """The store at one moment, for reading."""

    def __init__(
        self,
        reader: Reader,
        state: State,
        counts: CountCache | None = None,
        recent: VersionCache | None = None,
    ) -> None:
        self.reader = whole(reader, state)
        self._state = state
        self.counts = counts or CountCache()
        self._recent = recent

    @property
    def has_links(self) -> bool:
        """True if `keys` may have other rows than those of live keys."""
        return self._state.has_links

    @property
    def revision(self) -> int:
        return self._state.revision

    @property
    def compacted_revision(self) -> int:
        return self._state.compacted_revision

    def exists(self, key: bytes) -> bool:
        physical = key_encoding.find(self.reader, key)
        return physical is not None and self.reader.get(KEYS, physical) is not None

    def lease_exists(self, lease_id: int) -> bool:
        """True if a put may name this lease; 0 means none."""
        return lease_id == 0 or self.find_lease(lease_id) is not None

    def find_lease(self, lease_id: int) -> Lease | None:
        return find_lease(self.reader, lease_id)

    def all_leases(self) -> Iterator[Lease]:
        return all_leases(self.reader)

    def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        """Return the live version of `key`."""
        for _, live in self._live_row(key):
            return parsed(self._version(place_in(live)))
        return None

    def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the live version of each key as `in_reply` does; nothing for a key that does not exist."""
        rows = [key_encoding.find(self.reader, key) for key in keys]
        known = [row for row in rows if row is not None]
        found = zip(known, self.reader.get_all(KEYS, known), strict=True)
        lives = {row: live for row, live in found if live is not None}
        versions = dict(zip(lives, self.in_reply(list(lives.values())), strict=True))
        return [b"" if row is None else versions.get(row, b"") for row in rows]

    def key_values(self, key: bytes, range_end: bytes) -> Iterator[kv_pb2.KeyValue]:
        """Yield the live versions of the range, in the order of the keys."""
        places = self.places(key, range_end, self.revision)
        while part := list(islice(places, ROWS_IN_COLUMNS)):
            yield from map(kv_pb2.KeyValue.FromString, self.versions(part))

    def versions(self, places: Sequence[bytes]) -> list[bytes]:
        """Return the serialized KeyValues at these places of `revisions`."""
        return list(map(key_value_of, self._rows_at(places)))

    def in_reply(self, lives: Sequence[Live]) -> list[bytes]:
        """Return the versions that these rows of `keys` name, as elements of `RangeResponse.kvs`."""
        return self._in_reply(lives) if self._recent is None else self._recent.get_all(lives, self._in_reply)

    def _in_reply(self, lives: Sequence[Live]) -> list[bytes]:
        return in_reply(self.versions(places_in(lives)))

    def _rows_at(self, places: Sequence[bytes]) -> list[bytes]:
        rows = self.reader.get_all(REVISIONS, places)
        assert None not in rows, f"table {REVISIONS} lacks one of {len(places)} versions"
        return rows

    def readable(self, revision: int) -> int:
        """Return the revision that a request names; ≤ 0 is the current one. Raises Status if it is compacted
        or in the future."""
        if revision > self.revision:
            raise Status(*FUTURE_REVISION)
        if revision <= 0:
            revision = self.revision
        if revision < self.compacted_revision:
            raise Status(*COMPACTED)
        return revision

    def through(self, wrap: Callable[[Reader], Reader]) -> "View":
        """Return the same view through another reader."""
        view = View(self.reader, self._state, self.counts, self._recent)
        view.reader = wrap(self.reader)
        return view

    def look(self, key: bytes, range_end: bytes, revision: int, values: float) -> None:
        """Read all rows that a range needs, for a reader that counts them: the values of so many keys, and of
        the others only that they exist."""
        places = self.places(key, range_end, revision if revision > 0 else self.revision)
        for number, place in enumerate(places, start=1):
            if number <= values:
                self._version(place)

    def live(self, key: bytes, range_end: bytes) -> Iterator[tuple[bytes, Live]]:
        """Yield the rows of `keys` for the range, in the order of the keys."""
        keys = interval(key, range_end)
        if keys is None:
            return self._live_row(key)
        return key_encoding.walk(self.reader, KEYS, keys.start, keys.end)

    def places(self, key: bytes, range_end: bytes, revision: int) -> Iterator[bytes]:
        """Yield the places in `revisions` that hold the range at `revision`, in the order of the keys. The
        revision is neither compacted nor in the future."""
        if revision == self.revision:
            return map(place_in, map(_live_of, self.live(key, range_end)))
        keys = interval(key, range_end)
        return self._version_of(key, revision) if keys is None else self._versions(keys, revision)

    def _live_row(self, key: bytes) -> Iterator[tuple[bytes, Live]]:
        physical = key_encoding.find(self.reader, key)
        live = None if physical is None else self.reader.get(KEYS, physical)
        if physical is not None and live is not None:
            yield physical, live

    def _version_of(self, key: bytes, revision: int) -> Iterator[bytes]:
        physical = key_encoding.find(self.reader, key)
        if physical is None:
            return
        past = place_of(revision + 1, 0)
        newer = next(self.reader.scan(HISTORY, physical + past, physical + _END_OF_HISTORY), None)
        if newer is not None:
            place = _place_of_anchor(newer)
        else:
            live = self.reader.get(KEYS, physical)
            if live is None:
                return
            place = place_in(live)
        place = self.version_before(place, past)
        if place != NO_PLACE:
            yield place

    def _versions(self, keys: KeyRange, revision: int) -> Iterator[bytes]:
        past = place_of(revision + 1, 0)
        current = b""
        place, is_anchor = NO_PLACE, False
        for row, live, table in key_encoding.walk_both(self.reader, keys.start, keys.end):
            physical = row if table == KEYS else row[:-REVISION_BYTES]
            if physical != current:
                if (place := self.version_before(place, past)) != NO_PLACE:
                    yield place
                current, place, is_anchor = physical, NO_PLACE, False
            if table == KEYS:
                place = place_in(live)
            elif not is_anchor and row[-REVISION_BYTES:] >= past:
                place, is_anchor = row[-REVISION_BYTES:], True
        if (place := self.version_before(place, past)) != NO_PLACE:
            yield place

    def versions_of(self, key: bytes, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that `revisions` has for one key, with start ≤ place < end. `start` is not
        compacted."""
        physical = key_encoding.find(self.reader, key)
        if physical is None:
            return
        anchors = self.reader.scan(HISTORY, physical + start, physical + _END_OF_HISTORY)
        live = self.reader.get(KEYS, physical)
        newest = () if live is None else (place_in(live),)
        for place in chain(map(_place_of_anchor, anchors), newest):
            # Back to the anchor before, or to where the key was created.
            rows: list[tuple[bytes, bytes]] = []
            while place >= start and (row := self.reader.get(REVISIONS, place)) is not None:
                rows.append((place, row))
                place = previous_of(row)
            for found_place, found in reversed(rows):
                if found_place >= end:
                    return
                yield found_place, found
                start = found_place + b"\0"

    def deletes_of(self, keys: KeyRange, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]] | None:
        """Return the rows that `revisions` has for deletes of these keys, with start ≤ place < end; None if
        there may be so many that all rows are as quickly looked through. `start` is not compacted."""
        anchors = list(islice(key_encoding.walk(self.reader, HISTORY, *keys), ANCHORS_LOOKED_AT + 1))
        if len(anchors) > ANCHORS_LOOKED_AT:
            return None
        places = sorted(anchor[-REVISION_BYTES:] for anchor, _ in anchors)
        return self._deletes_at([place for place in places if start <= place < end])

    def _deletes_at(self, places: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Read one row after the other, because those of puts may be large."""
        for place in places:
            row: bytes | None = self.reader.get(REVISIONS, place)
            if row is not None and change_of(row) == DELETED:
                yield place, row

    def version_before(self, place: bytes, past: bytes) -> bytes:
        """Return the version at `place`, or the first one of the same key before it that is older than
        `past`; NO_PLACE if there is none."""
        while place >= past:
            place = previous_of(self._version(place))
        return place

    def _version(self, place: bytes) -> bytes:
        row: bytes | None = self.reader.get(REVISIONS, place)
        assert row is not None, f"table {REVISIONS} lacks {place.hex()}"
        return row

    def keys_of_lease(self, lease_id: int) -> list[bytes]:
        """Return the keys attached to a lease, sorted."""
        physicals = attached(self.reader, lease_id)
        rows = zip(physicals, self.reader.get_all(KEYS, physicals), strict=True)
        return sorted(self.key_of(physical, live) for physical, live in rows if live is not None)

    def is_lease_within(self, lease_id: int, areas: list[KeyRange]) -> bool:
        """True if all keys of a lease lie in these merged areas. It seeks past each area, so the cost grows
        with the areas and not with the keys, unless those are too long to be stored in order."""
        physicals = attached_from(self.reader, lease_id, b"")
        while (physical := next(physicals, None)) is not None:
            live = self.reader.get(KEYS, physical)
            if live is None:
                continue
            area = range_with(areas, self.key_of(physical, live))
            if area is None:
                return False
            if key_encoding.are_short([physical]):
                _, end = key_encoding.bounds(*area)
                physicals = attached_from(self.reader, lease_id, end)
        return True

    def keys_of(self, physicals: Sequence[bytes], lives: Sequence[Live]) -> Sequence[bytes]:
        """Return the keys of rows of `keys`."""
        if not self.has_links or key_encoding.are_short(physicals):
            return key_encoding.short_keys(physicals)
        keys = list(map(key_encoding.short_key, physicals))
        places = [place_in(live) for key, live in zip(keys, lives, strict=True) if key is None]
        long_keys: list[bytes] = []
        for first in range(0, len(places), VERSIONS_READ_AT_ONCE):
            long_keys += map(key_of, self._rows_at(places[first : first + VERSIONS_READ_AT_ONCE]))
        their_keys = iter(long_keys)
        return [next(their_keys) if key is None else key for key in keys]

    def key_of(self, physical: bytes, live: Live) -> bytes:
        """Return the key of a row of `keys`."""
        key = key_encoding.short_key(physical)
        return key_of(self._version(place_in(live))) if key is None else key


class MvccStore(View):
    """The store while an entry is applied. All changes before `end` share one revision."""

    def __init__(self, transaction: Transaction, state: State) -> None:
        super().__init__(transaction, state)
        self._tables = transaction
        """All rows, those of a deletion under way too."""
        self._transaction = whole_transaction(transaction, state)
        self._changes = 0
        self._new_versions: list[dict[bytes, bytes]] = []
        self._version_count = 0
        self.deleted: KeyRange | None = None
        """Keys that were deleted in steps."""
        self.missed_deletes = False
        """True if `write` was told to delete a key that does not exist here."""
        self._ended_versions = 0
        """Elements of `_new_versions` that belong to write transactions which have ended."""

    @property
    def new_versions(self) -> Sequence[Mapping[bytes, bytes]] | None:
        """The rows of `revisions` that were written through this object, in order. None if there are very
        many."""
        return self._new_versions if self._version_count <= VERSIONS_NOTED_MAX else None

    @property
    def revision(self) -> int:
        """Reads inside a write transaction see its own changes, at its own revision."""
        return self._state.revision + (1 if self._changes else 0)

    @property
    def has_changes(self) -> bool:
        return self._changes > 0

    def forget_changes(self) -> None:
        """Begin anew after the changes of a write transaction have been taken back."""
        self._changes = 0
        self.deleted = None
        del self._new_versions[self._ended_versions :]

    def end(self) -> None:
        """End a write transaction: when it changed anything, its revision becomes the current one."""
        if self._changes:
            self._state.revision += 1
            self._changes = 0
            self._ended_versions = len(self._new_versions)

    def write_batch(self, batch: WriteBatch) -> None:
        """Write the write sets of whole commands, and advance the revision."""
        assert not self._changes
        self._write(batch.keys, batch.values, batch.leases, batch.places)
        self._state.revision += batch.revisions
        self._ended_versions = len(self._new_versions)

    def write_in_revision(self, changes: Sequence[Change]) -> None:
        """Write changes of the current command, at its next sub-revisions."""
        places = [(it.revision, sub) for sub, it in enumerate(changes, self._changes)]
        self._write(
            [it.key for it in changes], [it.value for it in changes], [it.lease for it in changes], places
        )
        self._changes += len(changes)

    def _write(
        self, keys: list[bytes], values: list[bytes | None], leases: list[int], places: list[tuple[int, int]]
    ) -> None:
        """Write changes in order, each at its revision and sub-revision. A value of None deletes the key."""
        end = 0
        for is_delete, run in groupby([value is None for value in values]):
            start, end = end, end + len(list(run))
            if is_delete:
                self._write_deletes(keys[start:end], places[start:end])
            else:
                puts = cast(list[bytes], values[start:end])
                self._write_puts(keys[start:end], puts, leases[start:end], places[start:end])

    def _write_deletes(self, keys: Sequence[bytes], places: Sequence[tuple[int, int]]) -> None:
        physicals = key_encoding.places(self._transaction, keys, self._state)
        lives = self._transaction.get_all(KEYS, physicals)
        if None in lives:
            self.missed_deletes = True
            found = [live is not None for live in lives]
            keys, places = list(compress(keys, found)), list(compress(places, found))
            physicals, lives = list(compress(physicals, found)), list(compress(lives, found))
        self._insert_versions(delete_live(self._transaction, physicals, lives, keys, places))

    def _write_puts(
        self, keys: list[bytes], values: list[bytes], leases: list[int], places: list[tuple[int, int]]
    ) -> None:
        transaction = self._transaction
        rows = key_encoding.places(transaction, keys, self._state)
        live = dict(zip(rows, transaction.get_all(KEYS, rows), strict=True))
        created = [row for row, before in live.items() if before is None]
        versions: dict[bytes, bytes] = {}
        anchors: dict[bytes, tuple[()]] = {}
        for row, key, value, lease, (revision, sub) in zip(rows, keys, values, leases, places, strict=True):
            # `live` is updated as we go, because a key may be put twice.
            create_revision, old_revision, old_sub, version, old_lease = live[row] or (revision, 0, 0, 0, 0)
            live[row] = (create_revision, revision, sub, version + 1, lease)
            place, previous = place_of(revision, sub), place_of(old_revision, old_sub)
            versions[place] = put_row(previous, key, value, create_revision, revision, version + 1, lease)
            if (version + 1) % ANCHOR_INTERVAL == 0:
                anchors[row + place] = ()
            if old_lease and old_lease != lease:
                detach(transaction, old_lease, row)
            if lease and old_lease != lease:
                attach(transaction, lease, row)
        if created:
            transaction.insert_all(KEYS, {row: live.pop(row) for row in created})
        transaction.put_all(KEYS, live)
        self._insert_versions(versions)
        transaction.insert_all(HISTORY, anchors)

    def _insert_versions(self, versions: dict[bytes, bytes]) -> None:
        self._transaction.insert_all(REVISIONS, versions)
        self._version_count += len(versions)
        if self._version_count <= VERSIONS_NOTED_MAX:
            self._new_versions.append(versions)
        else:
            self._new_versions = []  # they take memory

    def delete_range(self, key: bytes, range_end: bytes, at_once_max: float = math.inf) -> int:
        """Delete every live key of the range, in order, each with a sub-revision of its own. Return their
        number. If there are more than `at_once_max`, they are deleted in steps, and nothing else may be
        written at this revision."""
        before = self._changes
        keys = interval(key, range_end)
        if keys is None:
            found = in_columns(self.live(key, range_end))
        else:
            found = key_encoding.columns(self.reader, *keys, self.has_links)
        most = DELETED_AT_ONCE if at_once_max == math.inf else int(at_once_max) + 1
        physicals, lives = next_rows(found, most)
        if keys is not None and len(physicals) > at_once_max and self._are_short(keys):
            count = self._transaction.count_between(KEYS, *key_encoding.bounds(*keys))
            return self._delete_in_steps(keys, count)
        while physicals:
            self._delete(physicals, lives)
            physicals, lives = next_rows(found, DELETED_AT_ONCE)
        return self._changes - before

    def _are_short(self, keys: KeyRange) -> bool:
        """True if no key of the interval has a path, or ever had one."""
        if not self.has_links:
            return True
        return next(self.reader.scan(key_encoding.LINKS, *key_encoding.bounds(*keys)), None) is None

    def _delete_in_steps(self, keys: KeyRange, count: int, lease_id: int = 0) -> int:
        """Delete all keys of the interval, or those that are attached to a lease, given their number; none of
        the interval has a path. Return the number."""
        assert not self._changes
        if len(self._state.deletions) == DELETIONS_UNDER_WAY_MAX:
            finish_oldest(self._tables, self._state)
        bounds = self._state.revision + 1, 0, *key_encoding.bounds(*keys)
        deletion = LeaseTombstone(*bounds, lease_id) if lease_id else RangeTombstone(*bounds)
        self._state.deletions = (*self._state.deletions, deletion.row())
        self._changes = count
        self.reader = self._transaction = whole_transaction(self._tables, self._state)
        self._version_count, self._new_versions = VERSIONS_NOTED_MAX + 1, []
        self.deleted = keys
        return self._changes

    def delete_attached(self, lease_id: int, at_once_max: float = math.inf) -> int:
        """Delete the keys of a lease, in order, all at one revision. Return their number. If there are more
        than `at_once_max`, they are deleted in steps, and the lease must go."""
        # Its id may have been granted again while the keys of the lease before are still being deleted.
        finish_lease(self._tables, self._state, lease_id)
        found = extent(self._transaction, lease_id)
        if (
            found is not None
            and found.keys > at_once_max
            and key_encoding.are_short([found.last])  # the others sort before it
        ):
            start, last = key_encoding.short_keys([found.first, found.last])
            keys = KeyRange(start, last + b"\0")
            if self._are_short(keys):
                # To delete a range is quicker; but counting takes long while other deletions are under way.
                are_all = (
                    not self._state.deletions
                    and self._transaction.count_between(KEYS, *key_encoding.bounds(*keys)) == found.keys
                )
                return self._delete_in_steps(keys, found.keys, 0 if are_all else lease_id)
        physicals = attached(self._transaction, lease_id)
        lives: list[Live] = []
        for first in range(0, len(physicals), DELETED_AT_ONCE):
            lives += self._transaction.get_all(KEYS, physicals[first : first + DELETED_AT_ONCE])
        assert None not in lives, f"table {KEYS} lacks a key of lease {lease_id}"
        if self.has_links:  # otherwise the rows are in the order of the keys
            in_order = sorted(zip(self.keys_of(physicals, lives), physicals, lives, strict=True))
            physicals, lives = [row for _, row, _ in in_order], [live for _, _, live in in_order]
        self._delete(physicals, lives)
        return len(physicals)

    def _delete(self, physicals: Sequence[bytes], lives: Sequence[Live]) -> None:
        """Delete live keys, given with their rows in `keys`."""
        transaction, revision = self._transaction, self._state.revision + 1
        for first in range(0, len(physicals), DELETED_AT_ONCE):
            gone = physicals[first : first + DELETED_AT_ONCE]
            before = lives[first : first + DELETED_AT_ONCE]
            keys = self.keys_of(gone, before)
            places = [(revision, sub) for sub in range(self._changes, self._changes + len(gone))]
            self._insert_versions(delete_live(transaction, gone, before, keys, places))
            self._changes += len(gone)
