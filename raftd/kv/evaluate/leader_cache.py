"""The latest versions of keys, as a leader needs them to decide commands before they are applied.

The store's last commit lacks what was applied since, and what stands in the log only. A `LeaderCache` has
both: the changes that the leader has decided, and the rows that other entries have written. It reads
everything else from the last commit. `raftd.kv.evaluate.evaluator` owns it, on the Trio thread.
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

VERSIONS_KEPT: Final = 32_768
VALUES_KEPT_BYTES: Final = 16 * 1024 * 1024
"""With more of either, versions that the last commit has are forgotten."""
LEASES_KEPT: Final = 8192


_ABSENT: Final = Version()


class _Lease(NamedTuple):
    exists: bool
    entry: int
    """The entry that has granted or revoked it; 0 if the last commit says so."""


class LeaderCache:
    """All changes must be noted in the order of their revisions. `version` and `has_lease` may be asked
    while it `can_look_up`; they hold a view of the last commit until `release`."""

    is_in_memory = True
    """False if the last commit may have to be read from a disk: then nothing is looked up here."""

    def __init__(self, read: Callable[[], AbstractContextManager[View]]) -> None:
        self._read = read
        self._reading: AbstractContextManager[View] | None = None
        self._view: View | None = None
        self._flushed_index = self._flushed_revision = 0
        self._lacks_through = 0
        """Nobody has noted what the entries up to this one have changed, so they must be committed first. An
        index, because a lease comes and goes without a revision."""
        self._versions: dict[bytes, Version] = {}
        self._puts_over_unknown: dict[bytes, list[Change]] = {}
        """Puts of keys that nobody has looked up."""
        self._noted_revision = 0
        """The last one in these dictionaries."""
        self._changes: list[Change] = []
        """Later ones that are not in them yet. If nobody asks for a key, they are committed before."""
        self._was_asked = False
        """True if somebody has looked up keys since the last commit."""
        self._leases: dict[int, _Lease] = {}
        self._values_bytes = 0
        self._versions_max, self._values_max_bytes = VERSIONS_KEPT, VALUES_KEPT_BYTES
        """With more of either it is worth a look what can be forgotten."""

    def forget(self, index: int) -> None:
        """Begin anew, with a store that has applied all entries up to this one, or will have."""
        self._lacks_through = index
        self._forget_versions()
        self._leases.clear()

    def _forget_versions(self) -> None:
        self._forget_noted()
        self._changes.clear()

    def _forget_noted(self) -> None:
        self._versions.clear()
        self._puts_over_unknown.clear()
        self._values_bytes = 0

    @property
    def awaited_index(self) -> int:
        """Return the entry that must be committed before anything can be looked up; 0 if there is none."""
        return self._lacks_through if self._flushed_index < self._lacks_through else 0

    def committed(self, index: int, revision: int) -> None:
        """The last commit has all entries up to `index`, and all changes up to `revision`."""
        self._flushed_index, self._flushed_revision = index, revision
        if self._was_asked or revision < self._noted_revision:
            self._take_up_changes()
        else:
            self._forget_noted()
            del self._changes[: bisect_right(self._changes, revision, key=attrgetter("revision"))]
        self._was_asked = False
        if len(self._leases) > LEASES_KEPT:
            self._leases = {lease: it for lease, it in self._leases.items() if it.entry > index}

    # Changes.

    def add(self, changes: list[Change]) -> None:
        """Take over what a command is decided to change."""
        self._changes += changes

    def learn(self, index: int, revision: int, new_versions: Sequence[Mapping[bytes, bytes]] | None) -> None:
        """Take over what an entry has written that nobody had decided before, and that is the latest.
        `new_versions` are those of `Applied`."""
        if new_versions is None:
            self._lacks_through = index
            self._forget_versions()
            return
        self._take_up_changes()
        self._noted_revision = revision
        for rows in new_versions:
            for place, row in rows.items():
                key = key_of(row)
                self._puts_over_unknown.pop(key, None)
                if change_of(row) == DELETED:
                    main, _ = main_and_sub(place)
                    self._versions[key] = Version(mod_revision=main)
                else:
                    self._keep(key, version_of(parsed(row)))

    def learn_leases(self, index: int, changes: Iterable[LeaseChange]) -> None:
        """Take over which leases the entry at `index` has granted and revoked."""
        for change in changes:
            self._leases[change.lease.id] = _Lease(change.granted, index)

    # Questions.

    @property
    def can_look_up(self) -> bool:
        """True if questions are answered rightly, and without a wait for the disk."""
        return self.is_in_memory and not self.awaited_index

    def release(self) -> None:
        """End the questions for now."""
        reading, self._reading, self._view = self._reading, None, None
        if reading is not None:
            reading.__exit__(None, None, None)
        self._make_room()

    def _committed(self) -> View:
        """Return a view of the last commit. Most questions need none."""
        if self._view is None:
            self._reading = self._read()
            self._view = self._reading.__enter__()
        return self._view

    def version(self, key: bytes) -> Version:
        """Return the live version of a key."""
        assert self.can_look_up, "the last commit lacks changes that nobody has noted"
        self._was_asked = True
        self._take_up_changes()
        version = self._versions.get(key)
        if version is None:
            key_value = self._committed().get(key)
            version = _ABSENT if key_value is None else version_of(key_value)
            for put in self._puts_over_unknown.pop(key, ()):
                if put.revision > version.mod_revision:  # the commit may have some of them
                    version = _after_put(version, put)
            self._keep(key, version)
        return version

    def has_lease(self, lease: int) -> bool:
        """True if a lease surely exists. It may exist all the same, if its grant is being applied."""
        known = self._leases.get(lease)
        if known is None:
            known = self._leases[lease] = _Lease(self._committed().lease_exists(lease), 0)
        return known.exists

    def _keep(self, key: bytes, version: Version) -> None:
        self._versions[key] = version
        self._values_bytes += len(version.value)

    def _take_up_changes(self) -> None:
        for change in self._changes:
            self._noted_revision = change.revision
            if change.value is None:
                self._versions[change.key] = Version(mod_revision=change.revision)
            elif (known := self._versions.get(change.key)) is not None:
                self._keep(change.key, _after_put(known, change))
            else:
                self._puts_over_unknown.setdefault(change.key, []).append(change)
                self._values_bytes += len(change.value)
        self._changes.clear()

    def _make_room(self) -> None:
        """Forget versions that the last commit has, if there are many."""
        size = len(self._versions) + len(self._puts_over_unknown)
        if size <= self._versions_max and self._values_bytes <= self._values_max_bytes:
            return
        committed = self._flushed_revision
        self._versions = {key: it for key, it in self._versions.items() if it.mod_revision > committed}
        self._puts_over_unknown = {
            key: puts for key, puts in self._puts_over_unknown.items() if puts[-1].revision > committed
        }
        self._values_bytes = sum(len(it.value) for it in self._versions.values())
        self._values_bytes += sum(
            len(it.value or b"") for puts in self._puts_over_unknown.values() for it in puts
        )
        size = len(self._versions) + len(self._puts_over_unknown)
        self._versions_max = max(VERSIONS_KEPT, 2 * size)
        self._values_max_bytes = max(VALUES_KEPT_BYTES, 2 * self._values_bytes)


def _after_put(version: Version, put: Change) -> Version:
    created = version.create_revision if version.version else put.revision
    return Version(created, put.revision, version.version + 1, put.value or b"", put.lease)
