"""Compares a range of keys at two revisions, for `clientctl.history` and `clientctl.undelete`."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Protocol, Self

from clientctl.config import REVERT_KEYS_MAX, TIMEOUT_S
from clientctl.connection.pagination import Pages
from clientctl.keys import Keys
from clientctl.requests import range_request
from raftd.shared.pb.kv_pb2 import KeyValue

REVERT_PART_BYTES: Final = 1 << 20
"""Keys and values per transaction of `clientctl.undelete`, unless a single key is larger. etcd accepts
1.5 MiB."""

_OPERATION_BYTES: Final = 32
"""What a put adds to a transaction, besides its key and value."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A key whose value differs between two revisions. None means that the key does not exist. `is_leased` is
    true if it has a lease at either revision."""

    key: bytes
    past: bytes | None
    present: bytes | None
    is_leased: bool = False

    @classmethod
    def of(cls, key: bytes, then: KeyValue | None, now: KeyValue | None) -> Difference:
        """:meta private:"""
        is_leased = any(pair.lease for pair in (then, now) if pair is not None)
        return cls(key, None if then is None else then.value, None if now is None else now.value, is_leased)


@dataclass(frozen=True, slots=True)
class Differences:
    """What has changed in a range of keys between two revisions. The keys in `leased` were left out of
    `keys` because they have a lease."""

    key: bytes
    range_end: bytes
    past_revision: int
    revision: int
    keys: Sequence[Difference]
    leased: Sequence[Difference] = ()

    def deleted(self) -> Differences:
        """Return only the keys that no longer exist."""
        keys = [difference for difference in self.keys if difference.present is None]
        return replace(
            self, keys=keys, leased=[difference for difference in self.leased if difference.present is None]
        )


class Scope(Enum):
    """Which keys of a range are reverted to a past revision."""

    DELETION = auto()
    """The keys that the revision after the past one has deleted, and that are still missing."""
    MISSING = auto()
    """The keys that existed at the past revision, and are missing now."""
    EXACT = auto()
    """All keys that differ, so keys that were created since are deleted."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The keys to revert to `past_revision`, in a range that is given as in etcd's requests. They are
    compared with `revision`; 0 is the latest."""

    key: bytes
    range_end: bytes
    past_revision: int
    scope: Scope = Scope.DELETION
    with_leased: bool = False
    revision: int = 0


class Pairs(Protocol):
    """Key-value pairs in the order of their keys."""

    async def next(self) -> KeyValue | None:
        """Return the next pair, or None at the end."""


class PairReader:
    """Reads the key-value pairs of a paginated range one by one."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._buffered = deque[KeyValue]()

    async def next(self) -> KeyValue | None:
        """Return the next pair, or None at the end. Raises `NotDone`."""
        while not self._buffered:
            page = await anext(self._pages, None)
            if page is None:
                return None
            self._buffered.extend(page.kvs)
        return self._buffered.popleft()


class _Cursor:
    """Reads pairs with a lookahead of one."""

    def __init__(self, pairs: Pairs) -> None:
        self._pairs = pairs
        self._pair: KeyValue | None = None
        self._has_begun = False

    async def first_from(self, key: bytes) -> KeyValue | None:
        """Skip the pairs before `key`, and return the first remaining one."""
        while not self._has_begun or (self._pair is not None and self._pair.key < key):
            self._pair, self._has_begun = await self._pairs.next(), True
        return self._pair

    async def find(self, key: bytes) -> KeyValue | None:
        pair = await self.first_from(key)
        return pair if pair is not None and pair.key == key else None


class Parts:
    """An async iterator over the `Differences` of a selection, each of which fits into a transaction. It
    raises `NotDone`. If `past` is given, the past values come from there instead of the cluster's history.

    `revision` is the revision with which the past values are compared. `leased` counts the keys that have
    been left out so far, and `next_key` is where the next part begins, or None after the last one.
    """

    def __init__(
        self, client: Keys, selection: Selection, *, past: Pairs | None = None, timeout: float = TIMEOUT_S
    ) -> None:
        self.revision = selection.revision
        self.leased = 0
        self.next_key: bytes | None = selection.key
        self._client = client
        self._selection = selection
        self._timeout = timeout
        self._past = _Cursor(past or self._reader_at(selection.past_revision, keys_only=False))
        self._after_past = _Cursor(self._reader_at(selection.past_revision + 1, keys_only=True))
        self._present: _Cursor | None = None

    def __repr__(self) -> str:
        return f"<Parts of {self._selection}>"

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Differences:
        differences: list[Difference] = []
        size_bytes = 0
        while (difference := await self._next_difference()) is not None:
            size_bytes += len(difference.key) + len(difference.past or b"") + _OPERATION_BYTES
            if differences and (len(differences) == REVERT_KEYS_MAX or size_bytes > REVERT_PART_BYTES):
                break
            differences.append(difference)
            self.next_key = difference.key + b"\0"
        if not differences:
            raise StopAsyncIteration
        selection = self._selection
        return Differences(
            selection.key, selection.range_end, selection.past_revision, self.revision, differences
        )

    async def _next_difference(self) -> Difference | None:
        """Advance `next_key` to the next selected key, and return its difference."""
        scope = self._selection.scope
        present = await self._present_pairs()
        while self.next_key is not None:
            cursors = (self._past, present) if scope is Scope.EXACT else (self._past,)
            ahead = [await cursor.first_from(self.next_key) for cursor in cursors]
            self.next_key = key = min((pair.key for pair in ahead if pair is not None), default=None)
            if key is None:
                break
            difference = Difference.of(key, await self._past.find(key), await present.find(key))
            if await self._is_in_scope(difference):
                if self._selection.with_leased or not difference.is_leased:
                    return difference
                self.leased += 1
            self.next_key = key + b"\0"
        return None

    async def _is_in_scope(self, difference: Difference) -> bool:
        scope = self._selection.scope
        if scope is Scope.EXACT:
            return difference.past != difference.present
        if difference.present is not None:
            return False
        return scope is Scope.MISSING or await self._after_past.find(difference.key) is None

    async def _present_pairs(self) -> _Cursor:
        if self._present is None:
            if not self.revision:
                request = range_request(self._selection.key, self._selection.range_end, count_only=True)
                reply = await self._client.execute_range(request, timeout=self._timeout)
                self.revision = reply.header.revision
            self._present = _Cursor(
                self._reader_at(self.revision, keys_only=self._selection.scope is not Scope.EXACT)
            )
        return self._present

    def _reader_at(self, revision: int, *, keys_only: bool) -> PairReader:
        keys = (self._selection.key, self._selection.range_end or None)
        return PairReader(
            self._client.get_pages(*keys, revision=revision, keys_only=keys_only, timeout=self._timeout)
        )
