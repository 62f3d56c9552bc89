"""Lists the deletions in a range of keys, and reverts any number of keys, in parts that each fit into a
transaction. The functions take the Trio client.

    newest = (await deletions(client, b"config/", b"config0"))[-1]
    async for part in Parts(client, Selection(b"config/", b"config0", newest.revision - 1)):
        await take_back_part(client, part)

As in `clientctl.history`, keys with a lease are left out unless you ask for them.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Protocol, Self

from clientctl.client import Client
from clientctl.config import REVERT_KEYS_MAX, TIMEOUT_S
from clientctl.errors import NotDone
from clientctl.history import Difference, Differences, PairReader, Replay, take_back
from clientctl.keys import Keys
from clientctl.requests import range_request
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import Event, KeyValue

__all__ = ["Deletion", "Parts", "Scope", "Selection", "deletions", "take_back_part"]

REVERT_PART_BYTES: Final = 1 << 20
"""Keys and values per transaction of `clientctl.undelete`, unless a single key is larger. etcd accepts
1.5 MiB."""

_OPERATION_BYTES: Final = 32
"""What a put adds to a transaction, besides its key and value."""
_TOO_LARGE_CODES: Final = (errors.INVALID_ARGUMENT, errors.RESOURCE_EXHAUSTED)


@dataclass(slots=True)
class Deletion:
    """A revision that has deleted `count` keys. `missing` of them have not been written since."""

    revision: int
    first_key: bytes
    count: int = 0
    missing: int = 0


class DeletionLog:
    """Sums up the deletions that it is told of, in the order of their revisions."""

    def __init__(self, *, with_leased: bool) -> None:
        self._with_leased = with_leased
        self._deletions: dict[int, Deletion] = {}
        self._deleted_at: dict[bytes, int] = {}

    @property
    def newest(self) -> int:
        """The revision of the last deletion; 0 if there is none."""
        return next(reversed(self._deletions), 0)

    def on_delete(self, revision: int, key: bytes, *, had_lease: bool) -> None:
        if self._with_leased or not had_lease:
            self._deletions.setdefault(revision, Deletion(revision, key)).count += 1
            self._deleted_at[key] = revision

    def on_put(self, key: bytes) -> None:
        self._deleted_at.pop(key, None)

    def keys_of(self, revision: int) -> set[bytes]:
        """Return the keys whose last change was this deletion."""
        return {key for key, deleted_at in self._deleted_at.items() if deleted_at == revision}

    async def compare(self, client: Keys, key: bytes, range_end: bytes, timeout: float) -> list[Deletion]:
        """Return the deletions, oldest first, with the numbers of keys that the cluster lacks now."""
        missing = dict(self._deleted_at)
        if missing:
            async for page in client.get_pages(key, range_end, keys_only=True, timeout=timeout):
                for pair in page.kvs:
                    missing.pop(pair.key, None)
        found = {revision: replace(deletion) for revision, deletion in self._deletions.items()}
        for revision in missing.values():
            found[revision].missing += 1
        return list(found.values())


async def deletions(
    client: Client, key: bytes, range_end: bytes, *, with_leased: bool = False, timeout: float = TIMEOUT_S
) -> list[Deletion]:
    """Return the deletions since the last compaction in a range, given as in etcd's requests, oldest first.
    `timeout` applies to each response. Raises `NotDone`."""
    log = DeletionLog(with_leased=with_leased)

    async def begin(_oldest: int) -> None:
        nonlocal log
        log = DeletionLog(with_leased=with_leased)

    def on_event(event: Event) -> None:
        log.on_delete(event.kv.mod_revision, event.kv.key, had_lease=bool(event.prev_kv.lease))

    await Replay(client, (key, range_end), timeout, deletions_only=True, prev_kv=True).run(begin, on_event)
    return await log.compare(client, key, range_end, timeout)


class Scope(Enum):
    """Which keys of a range are reverted to a past revision."""

    DELETION = auto()
    """Those that the next revision has deleted, and that are still missing."""
    MISSING = auto()
    """Those that existed then, and are missing now."""
    EXACT = auto()
    """All that differ, so newer keys are deleted."""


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
    raises `NotDone`. `past` replaces the cluster's own history.

    `revision` is the one that the past is compared with. `leased` counts the keys that have been left out so
    far, and `next_key` is where the next part begins, or None after the last one.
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
        self._past = _Cursor(past or self._read(selection.past_revision, keys_only=False))
        self._after = _Cursor(self._read(selection.past_revision + 1, keys_only=True))
        self._present: _Cursor | None = None

    def __repr__(self) -> str:
        return f"<Parts of {self._selection}>"

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Differences:
        found: list[Difference] = []
        size_bytes = 0
        while (difference := await self._next_difference()) is not None:
            size_bytes += len(difference.key) + len(difference.past or b"") + _OPERATION_BYTES
            if found and (len(found) == REVERT_KEYS_MAX or size_bytes > REVERT_PART_BYTES):
                break
            found.append(difference)
            self.next_key = difference.key + b"\0"
        if not found:
            raise StopAsyncIteration
        selection = self._selection
        return Differences(selection.key, selection.range_end, selection.past_revision, self.revision, found)

    async def _next_difference(self) -> Difference | None:
        """Advance `next_key` to the next selected key, and return its difference."""
        scope, present = self._selection.scope, await self._present_pairs()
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
        return scope is Scope.MISSING or await self._after.find(difference.key) is None

    async def _present_pairs(self) -> _Cursor:
        if self._present is None:
            if not self.revision:
                count = range_request(self._selection.key, self._selection.range_end, count_only=True)
                self.revision = (
                    await self._client.execute_range(count, timeout=self._timeout)
                ).header.revision
            self._present = _Cursor(
                self._read(self.revision, keys_only=self._selection.scope is not Scope.EXACT)
            )
        return self._present

    def _read(self, revision: int, *, keys_only: bool) -> PairReader:
        keys = (self._selection.key, self._selection.range_end or None)
        return PairReader(
            self._client.get_pages(*keys, revision=revision, keys_only=keys_only, timeout=self._timeout)
        )


async def take_back_part(client: Keys, part: Differences) -> int:
    """Revert these keys, without leases, and in one transaction if possible. Keys that were written after
    `part.revision` are left alone; return how many. Raises the same errors as `Client.txn`."""
    try:
        if await take_back(client, part):
            return 0
    except (NotDone, errors.Status) as refused:  # a proxy's own calls raise Status
        if refused.code not in _TOO_LARGE_CODES or len(part.keys) == 1:
            raise
    if len(part.keys) == 1:
        return 1
    # The conditions of a large transaction also cover the keys in between, which others may keep writing.
    half = len(part.keys) // 2
    halves = (part.keys[:half], part.keys[half:])
    return sum([await take_back_part(client, replace(part, keys=keys)) for keys in halves])
