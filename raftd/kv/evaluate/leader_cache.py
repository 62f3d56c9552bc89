"""The latest versions of keys, including changes that are not applied or flushed yet, for leader-side
evaluation.

LMDB lacks what was applied since the last flush, and what is only in the log. The cache holds both: the
leader's write sets, and the rows that deferred commands have written. It reads everything else from LMDB.
`raftd.kv.evaluate.evaluator` owns it, on the Trio thread.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Final, NamedTuple

from raftd.kv.mvcc.store import View
from raftd.kv.schema.lease_rows import LeaseChange
from raftd.kv.schema.version_rows import (
    DELETED,
    Version,
    change_of,
    key_of,
    main_and_sub,
    parsed,
    version_of,
)
from raftd.kv.schema.write_set import Change

VERSIONS_MAX: Final = 32_768
VALUE_BYTES_MAX: Final = 16 * 1024 * 1024
"""With `VERSIONS_MAX`: the size above which flushed versions are evicted."""
LEASES_MAX: Final = 8192


_ABSENT: Final = Version()


class _Lease(NamedTuple):
    exists: bool
    entry: int
    """The entry that granted or revoked the lease; 0 if this was read from LMDB."""


class LeaderCache:
    """Changes must be added in revision order. `version` and `has_lease` may be called while `can_look_up`;
    they hold a read transaction until `release`."""

    is_in_memory = True
    """False if reading LMDB may block on the disk; nothing is looked up then."""

    def __init__(self, read: Callable[[], AbstractContextManager[View]]) -> None:
        self._read = read
        self._reading: AbstractContextManager[View] | None = None
        self._view: View | None = None
        self._flushed_index = self._flushed_revision = 0
        self._unknown_through_index = 0
        """The cache lacks the changes of the entries up to this one, so they must be flushed first. It is an
        index because grants and revocations need not create a revision."""
        self._versions: dict[bytes, Version] = {}
        self._puts_over_unknown: dict[bytes, list[Change]] = {}
        """Puts of keys whose previous version has not been looked up."""
        self._indexed_revision = 0
        """The last revision that these two dictionaries reflect."""
        self._changes: list[Change] = []
        """Later changes, which are indexed lazily: without lookups they are flushed before that is needed."""
        self._had_lookups = False
        """True if a key has been looked up since the last flush."""
        self._leases: dict[int, _Lease] = {}
        self._values_bytes = 0
        self._versions_max, self._values_max_bytes = VERSIONS_MAX, VALUE_BYTES_MAX
        """The sizes at which eviction is tried next."""

    def forget(self, index: int) -> None:
        """Clear the cache. Lookups resume when the entry at `index` is flushed."""
        self._unknown_through_index = index
        self._forget_versions()
        self._leases.clear()

    def _forget_versions(self) -> None:
        self._clear_index()
        self._changes.clear()

    def _clear_index(self) -> None:
        self._versions.clear()
        self._puts_over_unknown.clear()
        self._values_bytes = 0

    @property
    def awaited_index(self) -> int:
        """The entry that must be flushed before anything can be looked up; 0 if there is none."""
        return self._unknown_through_index if self._flushed_index < self._unknown_through_index else 0

    def flushed(self, index: int, revision: int) -> None:
        """Record that LMDB has all entries up to `index`, and all changes up to `revision`."""
        self._flushed_index, self._flushed_revision = index, revision
        if self._had_lookups or revision < self._indexed_revision:
            self._index_changes()
        else:
            self._clear_index()
            del self._changes[: bisect_right(self._changes, revision, key=attrgetter("revision"))]
        self._had_lookups = False
        if len(self._leases) > LEASES_MAX:
            self._leases = {lease: it for lease, it in self._leases.items() if it.entry > index}

    # Changes.

    def add(self, changes: list[Change]) -> None:
        """Add the write set of an evaluated command."""
        self._changes += changes

    def learn(self, index: int, revision: int, new_versions: Sequence[Mapping[bytes, bytes]] | None) -> None:
        """Add the rows that a deferred command has written, which must be the latest changes. See
        `Applied.new_versions`."""
        if new_versions is None:
            self._unknown_through_index = index
            self._forget_versions()
            return
        self._index_changes()
        self._indexed_revision = revision
        for rows in new_versions:
            for revision_key, row in rows.items():
                key = key_of(row)
                self._puts_over_unknown.pop(key, None)
                if change_of(row) == DELETED:
                    main, _ = main_and_sub(revision_key)
                    self._versions[key] = Version(mod_revision=main)
                else:
                    self._keep(key, version_of(parsed(row)))

    def learn_leases(self, index: int, changes: Iterable[LeaseChange]) -> None:
        """Record the leases that the entry at `index` has granted and revoked."""
        for change in changes:
            self._leases[change.lease.id] = _Lease(change.granted, index)

    # Lookups.

    @property
    def can_look_up(self) -> bool:
        """True if lookups are correct and will not block on the disk."""
        return self.is_in_memory and not self.awaited_index

    def release(self) -> None:
        """Close the read transaction, if one is open, and evict what is no longer needed."""
        reading, self._reading, self._view = self._reading, None, None
        if reading is not None:
            reading.__exit__(None, None, None)
        self._evict()

    def _flushed_view(self) -> View:
        """Return a view of the flushed state, opening it on first use."""
        if self._view is None:
            self._reading = self._read()
            self._view = self._reading.__enter__()
        return self._view

    def version(self, key: bytes) -> Version:
        """Return the live version of a key."""
        assert self.can_look_up, "neither LMDB nor the cache has the latest changes"
        self._had_lookups = True
        self._index_changes()
        version = self._versions.get(key)
        if version is None:
            key_value = self._flushed_view().get(key)
            version = _ABSENT if key_value is None else version_of(key_value)
            for put in self._puts_over_unknown.pop(key, ()):
                if put.revision > version.mod_revision:  # LMDB may already have some of them
                    version = _after_put(version, put)
            self._keep(key, version)
        return version

    def has_lease(self, lease: int) -> bool:
        """Return True if a lease certainly exists. False may be stale while its grant is being applied."""
        known = self._leases.get(lease)
        if known is None:
            known = self._leases[lease] = _Lease(self._flushed_view().lease_exists(lease), 0)
        return known.exists

    def _keep(self, key: bytes, version: Version) -> None:
        self._versions[key] = version
        self._values_bytes += len(version.value)

    def _index_changes(self) -> None:
        for change in self._changes:
            self._indexed_revision = change.revision
            if change.value is None:
                self._versions[change.key] = Version(mod_revision=change.revision)
            elif (known := self._versions.get(change.key)) is not None:
                self._keep(change.key, _after_put(known, change))
            else:
                self._puts_over_unknown.setdefault(change.key, []).append(change)
                self._values_bytes += len(change.value)
        self._changes.clear()

    def _evict(self) -> None:
        """Evict the flushed versions if the cache is over its capacity."""
        size = len(self._versions) + len(self._puts_over_unknown)
        if size <= self._versions_max and self._values_bytes <= self._values_max_bytes:
            return
        flushed = self._flushed_revision
        self._versions = {key: it for key, it in self._versions.items() if it.mod_revision > flushed}
        self._puts_over_unknown = {
            key: puts for key, puts in self._puts_over_unknown.items() if puts[-1].revision > flushed
        }
        self._values_bytes = sum(len(it.value) for it in self._versions.values())
        self._values_bytes += sum(
            len(it.value or b"") for puts in self._puts_over_unknown.values() for it in puts
        )
        size = len(self._versions) + len(self._puts_over_unknown)
        self._versions_max = max(VERSIONS_MAX, 2 * size)
        self._values_max_bytes = max(VALUE_BYTES_MAX, 2 * self._values_bytes)


def _after_put(version: Version, put: Change) -> Version:
    created = version.create_revision if version.version else put.revision
    return Version(created, put.revision, version.version + 1, put.value or b"", put.lease)
