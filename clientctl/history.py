"""Reads the past versions of keys, and reverts keys to them. The functions take the Trio client.

    changes = await history(client, "config/", prefix=True, deletions_only=True)
    lost = await differences(client, "config/", prefix=True, revision=changes.newest_deletion - 1)
    await take_back(client, lost.deleted())

History reaches back to the last compaction. Keys with a lease are not reverted unless you ask for them: they
are mostly locks, which would come back without their leases, and so be held for ever.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched
from typing import Final

import trio

from clientctl.arguments.durations import Duration, seconds_of
from clientctl.arguments.key_ranges import Data, key_range
from clientctl.client import Client
from clientctl.config import HISTORY_CHANGES, REVERT_KEYS_MAX, TIMEOUT_S, TXN_OPERATIONS
from clientctl.connection.pagination import Pages
from clientctl.errors import Compacted, InvalidRequest, NotDone
from clientctl.keys import Keys
from clientctl.requests import (
    Operation,
    WatchFilter,
    compare,
    delete_request,
    put_request,
    range_request,
    txn_request,
)
from raftd.shared import errors
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import Compare

__all__ = [
    "Change",
    "Difference",
    "Differences",
    "History",
    "deletion",
    "differences",
    "history",
    "take_back",
]

REVERT_BYTES_MAX: Final = 64 << 20
"""The total size of the reverted keys' past and current values, which are held in memory."""
HISTORY_KEYS_PER_READ: Final = 16
"""Keys per call when reading past and current values."""

_COMPACTIONS_MAX = 10
"""How many times a read may be overtaken by a compaction before it fails."""
_PROGRESS_S = 0.5
"""The interval between progress requests. A server ignores them while a watch is catching up."""
QUIET_S = 0.25
"""How long to wait for more events if the server may report progress too early. etcd sends past events every
0.1 s."""
_FIRST_SPAN = 8
_SPAN_GROWTH = 4
"""`history` reads backwards in spans of revisions, each this many times as long as the last."""

_Follow = Callable[[int, int, Callable[[Event], None]], Awaitable[None]]

_NESTED_OPERATIONS = TXN_OPERATIONS // 2
"""Operations per nested transaction. Servers add a nested transaction's operations to its parent's when they
check the limit."""


@dataclass(frozen=True, slots=True)
class Change:
    """The state of a key after a revision. `value` is None if the revision deleted the key."""

    revision: int
    key: bytes
    value: bytes | None
    version: int = 0
    lease: int = 0


@dataclass(frozen=True, slots=True)
class History:
    """The newest changes up to `revision`, oldest first. History before `oldest_revision` is compacted,
    except for the versions that were current at that revision."""

    changes: Sequence[Change]
    revision: int
    oldest_revision: int

    @property
    def newest_deletion(self) -> int:
        """Return the revision of the last deletion; 0 if there is none."""
        return max((change.revision for change in self.changes if change.value is None), default=0)


async def history(
    client: Client,
    key: Data,
    range_end: Data | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    limit: int = HISTORY_CHANGES,
    deletions_only: bool = False,
    timeout: Duration = TIMEOUT_S,
) -> History:
    """Return the last `limit` changes of one key or a range, specified as in `Client.get`. With
    `deletions_only`, return only deletions. `timeout` applies to each response. Raises `NotDone`."""
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    timeout = seconds_of(timeout)
    replay = Replay(client, (start, end), timeout, deletions_only=deletions_only)
    events = deque[Event]()

    async def read(oldest: int, latest: int, follow: _Follow) -> None:
        events.clear()
        until, span = latest, _FIRST_SPAN
        while until > oldest and len(events) < limit:
            # A server scans from a watch's start to the present, so a short remainder is not worth a watch.
            after = until - span if until - oldest > _SPAN_GROWTH * span else oldest
            newest = deque[Event](maxlen=limit - len(events))
            await follow(after + 1, until, newest.append)
            events.extendleft(reversed(newest))
            until, span = after, span * _SPAN_GROWTH
        if oldest > 1 and not deletions_only and (missing := limit - len(events)):
            # The versions current at the compaction are all that remains of earlier history.
            left = await client.get(
                *(start, end), revision=oldest, sort_by="mod", order="descend", limit=missing, timeout=timeout
            )
            events.extendleft(Event(kv=pair) for pair in left.kvs)

    revisions = await replay.run_with(read)
    changes = [_deleted(event) if event.type == Event.DELETE else _put(event.kv) for event in events]
    return History(changes, *revisions)


@dataclass(frozen=True, slots=True)
class Replay:
    """Reads the retained events of a range of keys. `timeout` applies to each response."""

    client: Client
    keys: tuple[bytes, bytes]
    timeout: float
    deletions_only: bool = False
    prev_kv: bool = False

    async def run(
        self, begin: Callable[[int], Awaitable[None]], on_event: Callable[[Event], None]
    ) -> tuple[int, int]:
        """Call `begin` with the oldest revision, and `on_event` with each event after it; both again if a
        compaction overtakes them. Return the latest revision and the oldest. Raises `NotDone`."""

        async def read(oldest: int, latest: int, follow: _Follow) -> None:
            await begin(oldest)
            await follow(oldest + 1, latest, on_event)

        return await self.run_with(read)

    async def run_with(self, read: Callable[[int, int, _Follow], Awaitable[None]]) -> tuple[int, int]:
        """Like `run`, but `read` chooses the events. It gets the oldest revision, the latest, and a function
        that passes on the events from one revision through another."""
        latest, oldest = await self._check_retained(0), 1
        quiet_s = QUIET_S if await self.client.reports_progress_early(self.timeout) else 0
        follow = partial(self._follow, quiet_s=quiet_s)
        for _ in range(_COMPACTIONS_MAX):
            try:
                try:
                    await self._check_retained(oldest)
                    await read(oldest, latest, follow)
                except InvalidRequest as refused:
                    if not isinstance(refused, Compacted) and errors.COMPACTED.matches(refused):
                        await follow(oldest, max(oldest, latest), lambda event: None)  # it names the revision
                    raise
            except Compacted as compacted:
                oldest = compacted.compact_revision
            except InvalidRequest as refused:
                if not errors.COMPACTED.matches(refused):
                    raise
            else:
                return latest, oldest
        raise NotDone(errors.UNAVAILABLE, "the history is being compacted faster than it can be read")

    async def _check_retained(self, revision: int) -> int:
        """Return the latest revision. Raises `InvalidRequest` if `revision` is compacted."""
        # One key, because a server counts all keys of a range.
        reply = await self.client.get(self.keys[0], revision=revision, count_only=True, timeout=self.timeout)
        return reply.header.revision

    async def _follow(
        self, since: int, until: int, on_event: Callable[[Event], None], quiet_s: float
    ) -> None:
        """Pass on the events from revision `since` through `until`. A progress notification is trusted only
        after `quiet_s` without events. Raises `Compacted`."""
        if since > until:
            return
        filters: Sequence[WatchFilter] = ["noput"] if self.deletions_only else []
        async with self.client.watch(
            *self.keys,
            start_revision=since,
            filters=filters,
            prev_kv=self.prev_kv,
            fragment=self.prev_kv,  # one deletion may have any number of values
            timeout=self.timeout,
        ) as watch:
            received_at = event_at = trio.current_time()
            while trio.current_time() < received_at + self.timeout:
                await trio.sleep(quiet_s)
                watch.request_progress()
                with trio.move_on_after(_PROGRESS_S):
                    response = await watch.receive()
                    while response.events:
                        for event in response.events:
                            if event.kv.mod_revision > until:
                                return
                            on_event(event)
                        received_at = event_at = trio.current_time()
                        response = await watch.receive()
                    received_at = trio.current_time()
                    if response.header.revision >= until and received_at >= event_at + quiet_s:
                        return
        raise NotDone(errors.DEADLINE_EXCEEDED, f"no answer within {self.timeout:g} s")


def _put(pair: KeyValue) -> Change:
    return Change(pair.mod_revision, pair.key, pair.value, pair.version, pair.lease)


def _deleted(event: Event) -> Change:
    return Change(event.kv.mod_revision, event.kv.key, None)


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
        return self._only(lambda each: each.present is None)

    def _only(self, is_wanted: Callable[[Difference], bool]) -> Differences:
        return replace(self, keys=[*filter(is_wanted, self.keys)], leased=[*filter(is_wanted, self.leased)])


async def differences(
    client: Keys,
    key: Data,
    range_end: Data | None = None,
    *,
    revision: int,
    present_revision: int = 0,
    prefix: bool = False,
    from_key: bool = False,
    with_leased: bool = False,
    timeout: Duration = TIMEOUT_S,
) -> Differences:
    """Compare one key or a range, specified as in `Client.get`, between `revision` and `present_revision` (0
    for the latest). Keys with a lease are left out, unless `with_leased`. Raises `NotDone`, or ValueError if
    the differences exceed `REVERT_KEYS_MAX` keys or `REVERT_BYTES_MAX` bytes."""
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    timeout = seconds_of(timeout)
    present_revision = present_revision or await _revision(client, start, end, timeout)
    revisions = (revision, present_revision)
    changed = await _changed_keys(client, (start, end), revisions, timeout)
    found: list[Difference] = []
    size_bytes = 0
    for at in range(0, len(changed), HISTORY_KEYS_PER_READ):
        names = changed[at : at + HISTORY_KEYS_PER_READ]
        reads = [range_request(name, revision=then) for name in names for then in revisions]
        reply = await client.execute_txn(txn_request((), reads), timeout=timeout)
        size_bytes += reply.ByteSize()
        if size_bytes > REVERT_BYTES_MAX:
            raise ValueError(f"more than {REVERT_BYTES_MAX >> 20} MiB have changed: use a smaller range")
        pairs = [next(iter(response.response_range.kvs), None) for response in reply.responses]
        compared = map(Difference.of, names, pairs[::2], pairs[1::2], strict=True)
        found += [each for each in compared if each.past != each.present]
    leased = [each for each in found if each.is_leased and not with_leased]
    found = [each for each in found if with_leased or not each.is_leased]
    return Differences(start, end, revision, present_revision, found, leased)


async def deletion(
    client: Keys,
    key: Data,
    range_end: Data | None = None,
    *,
    revision: int,
    present_revision: int = 0,
    prefix: bool = False,
    from_key: bool = False,
    with_leased: bool = False,
    timeout: Duration = TIMEOUT_S,
) -> Differences:
    """Return the keys that were deleted at `revision` and have not been recreated, to pass to `take_back`.
    Arguments and errors are as for `differences`."""
    lost = await differences(
        client,
        key,
        range_end,
        revision=revision - 1,
        present_revision=revision,
        prefix=prefix,
        from_key=from_key,
        with_leased=with_leased,
        timeout=timeout,
    )
    lost = lost.deleted()
    present_revision = present_revision or await _revision(
        client, lost.key, lost.range_end, seconds_of(timeout)
    )
    gone = {each.key for each in (*lost.keys, *lost.leased)}
    if gone:
        first, end = min(gone), max(gone) + b"\0"
        pages = client.get_pages(first, end, revision=present_revision, keys_only=True, timeout=timeout)
        async for page in pages:
            for pair in page.kvs:
                gone.discard(pair.key)
    return replace(lost._only(lambda each: each.key in gone), revision=present_revision)


async def _revision(client: Keys, key: bytes, range_end: bytes, timeout: float) -> int:
    """Return the current revision. Needs only read permission for these keys."""
    count = range_request(key, range_end, count_only=True)
    return (await client.execute_range(count, timeout=timeout)).header.revision


async def _changed_keys(
    client: Keys, keys: tuple[bytes, bytes], revisions: tuple[int, int], timeout: float
) -> list[bytes]:
    """Return the keys whose versions differ between two revisions. Raises ValueError if there are too
    many."""
    then, now = (
        PairReader(client.get_pages(*keys, revision=at, keys_only=True, timeout=timeout)) for at in revisions
    )
    found: list[bytes] = []
    past, present = await then.next(), await now.next()
    while past is not None or present is not None:
        name = min(pair.key for pair in (past, present) if pair is not None)
        was = past if past is not None and past.key == name else None
        is_now = present if present is not None and present.key == name else None
        if was is None or is_now is None or was.mod_revision != is_now.mod_revision:
            found.append(name)
        if len(found) > REVERT_KEYS_MAX:
            raise ValueError(f"more than {REVERT_KEYS_MAX} keys have changed: use a smaller range")
        if was is not None:
            past = await then.next()
        if is_now is not None:
            present = await now.next()
    return found


class PairReader:
    """Reads the key-value pairs of a paginated range one by one."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._read = deque[KeyValue]()

    async def next(self) -> KeyValue | None:
        """Return the next pair, or None at the end. Raises `NotDone`."""
        while not self._read:
            page = await anext(self._pages, None)
            if page is None:
                return None
            self._read.extend(page.kvs)
        return self._read.popleft()


async def take_back(client: Keys, changes: Differences, *, timeout: Duration | None = None) -> bool:
    """Revert these keys to their past values in one transaction, without leases. If any of them was written
    or deleted after `changes.revision`, change nothing and return False. With more than 64 keys, a deletion
    during this call may go unnoticed. Raises the same errors as `Client.txn`."""
    # A deleted key has the mod revision 0, and so passes for unchanged.
    replaced = [each.key for each in changes.keys if each.past is not None and each.present is not None]
    conditions = [*_unchanged_conditions(changes)]
    if len(changes.keys) <= _NESTED_OPERATIONS:
        conditions += [compare(key, "version", ">", 0) for key in replaced]
    elif not await _all_exist(client, replaced, timeout):
        return False
    operations: list[Operation] = [
        delete_request(each.key) if each.past is None else put_request(each.key, each.past)
        for each in changes.keys
    ]
    if len(operations) > TXN_OPERATIONS:
        size = _NESTED_OPERATIONS
        operations = [txn_request((), operations[at : at + size]) for at in range(0, len(operations), size)]
    request = txn_request(conditions, operations)
    return (await client.execute_txn(request, timeout=timeout)).succeeded


async def _all_exist(client: Keys, keys: Sequence[bytes], timeout: Duration | None) -> bool:
    for batch in batched(keys, TXN_OPERATIONS, strict=False):
        reads = txn_request((), [range_request(key, count_only=True) for key in batch])
        if not all(
            each.response_range for each in (await client.execute_txn(reads, timeout=timeout)).responses
        ):
            return False
    return True


def _unchanged_conditions(changes: Differences) -> Sequence[Compare]:
    """Return conditions that the keys are unchanged. Many keys are grouped into ranges, which also cover the
    keys in between."""
    names = [each.key for each in changes.keys]
    size = -(-len(names) // _NESTED_OPERATIONS) or 1
    return [
        Compare(
            result=Compare.LESS,
            target=Compare.MOD,
            key=part[0],
            range_end=part[-1] + b"\0" if len(part) > 1 else b"",
            mod_revision=changes.revision + 1,
        )
        for part in (names[at : at + size] for at in range(0, len(names), size))
    ]
