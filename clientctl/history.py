"""Reads the past versions of keys, and reverts keys to them. The functions take the Trio client.

    changes = await history(client, "config/", prefix=True, deletions_only=True)
    lost = await differences(client, "config/", prefix=True, revision=changes.newest_deletion - 1)
    await take_back(client, lost.deleted())

History reaches back to the last compaction. Keys with a lease are not reverted unless you ask for them: they
are mostly locks, which would come back without their leases, and so be held forever.
"""

import math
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
from clientctl.errors import Compacted, InvalidRequest, NotDone
from clientctl.keys import Keys
from clientctl.recipes.comparison import Difference, Differences, Parts, Scope, Selection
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
from raftd.shared.pb.rpc_pb2 import Compare, TxnRequest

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

_COMPACTIONS_MAX = 10
"""How many times a read may be overtaken by a compaction before it fails."""
_PROGRESS_INTERVAL_S = 0.5
"""The interval between progress requests. A server ignores them while a watch is catching up."""
QUIET_S = 0.25
"""How long to wait for more events if the server may report progress too early. etcd sends past events every
0.1 s."""
_FIRST_SPAN = 8
_SPAN_GROWTH = 4
"""`history` reads backwards in spans of revisions, each this many times as long as the last."""

Follow = Callable[[int, int, Callable[[Event], None]], Awaitable[None]]
"""Calls a function with each event from one revision through another."""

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

    async def read(oldest: int, latest: int, follow: Follow) -> None:
        events.clear()
        until, span = latest, _FIRST_SPAN
        while until > oldest and len(events) < limit:
            # A server scans from a watch's start to the present, so a short remainder is not worth a watch.
            after = until - span if until - oldest > _SPAN_GROWTH * span else oldest
            span_events = deque[Event](maxlen=limit - len(events))
            await follow(after + 1, until, span_events.append)
            events.extendleft(reversed(span_events))
            until = after
            span = span * _SPAN_GROWTH
        if oldest > 1 and not deletions_only and (missing_count := limit - len(events)):
            # The versions current at the compaction are all that remains of earlier history.
            reply = await client.get(
                *(start, end),
                revision=oldest,
                sort_by="mod",
                order="descend",
                limit=missing_count,
                timeout=timeout,
            )
            events.extendleft(Event(kv=pair) for pair in reply.kvs)

    revisions = await replay.run_with(read)
    changes = [
        _delete_change(event) if event.type == Event.DELETE else _put_change(event.kv) for event in events
    ]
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
        """Call `begin` with the oldest revision, and `on_event` with each event after it; start over if a
        compaction overtakes the replay. Return the latest revision and the oldest. Raises `NotDone`."""

        async def read(oldest: int, latest: int, follow: Follow) -> None:
            await begin(oldest)
            await follow(oldest + 1, latest, on_event)

        return await self.run_with(read)

    async def run_with(self, read: Callable[[int, int, Follow], Awaitable[None]]) -> tuple[int, int]:
        """Like `run`, but `read` chooses the events. It gets the oldest revision, the latest, and a function
        that passes on the events from one revision through another."""
        latest = await self._check_retained(0)
        oldest = 1
        quiet_s = QUIET_S if await self.client.reports_progress_early(self.timeout) else 0
        follow = partial(self._follow, quiet_s=quiet_s)
        for _ in range(_COMPACTIONS_MAX):
            try:
                try:
                    await self._check_retained(oldest)
                    await read(oldest, latest, follow)
                except InvalidRequest as refused:
                    if not isinstance(refused, Compacted) and errors.COMPACTED.matches(refused):
                        # A read's error lacks the compacted revision. A watch's `Compacted` error has it.
                        await follow(oldest, max(oldest, latest), lambda event: None)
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
        # Read a single key, because a server would count all keys of a range.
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
                with trio.move_on_after(_PROGRESS_INTERVAL_S):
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


def _put_change(pair: KeyValue) -> Change:
    return Change(pair.mod_revision, pair.key, pair.value, pair.version, pair.lease)


def _delete_change(event: Event) -> Change:
    return Change(event.kv.mod_revision, event.kv.key, None)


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
    selection = Selection(start, end, revision, Scope.EXACT, with_leased, present_revision)
    return await _all_differences(client, selection, timeout)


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
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    selection = Selection(start, end, revision - 1, Scope.DELETION, with_leased, present_revision)
    return await _all_differences(client, selection, timeout)


async def _all_differences(client: Keys, selection: Selection, timeout: Duration) -> Differences:
    """Join all parts of a selection. Raises ValueError if the result is too large."""
    # `Parts` only counts the leased keys that it leaves out, and we have to list them.
    parts = Parts(client, replace(selection, with_leased=True), timeout=seconds_of(timeout))
    keys: list[Difference] = []
    leased: list[Difference] = []
    size_bytes = 0
    async for part in parts:
        for difference in part.keys:
            if difference.is_leased and not selection.with_leased:
                leased.append(difference)
            else:
                keys.append(difference)
            size_bytes += len(difference.past or b"") + len(difference.present or b"")
        if len(keys) + len(leased) > REVERT_KEYS_MAX:
            raise ValueError(f"more than {REVERT_KEYS_MAX} keys have changed: use a smaller range")
        if size_bytes > REVERT_BYTES_MAX:
            raise ValueError(f"more than {REVERT_BYTES_MAX >> 20} MiB have changed: use a smaller range")
    return Differences(
        selection.key, selection.range_end, selection.past_revision, parts.revision, keys, leased
    )


async def take_back(client: Keys, changes: Differences, *, timeout: Duration | None = None) -> bool:
    """Revert these keys to their past values in one transaction, without leases. If any of them was written
    or deleted after `changes.revision`, change nothing and return False. With more than 64 keys, a deletion
    during this call may go unnoticed. Raises the same errors as `Client.txn`."""
    request = await reverting_txn(client, changes, timeout)
    return request is not None and (await client.execute_txn(request, timeout=timeout)).succeeded


async def reverting_txn(
    client: Keys, changes: Differences, timeout: Duration | None = None
) -> TxnRequest | None:
    """Return the transaction that `take_back` sends, or None if it is already known to fail."""
    # A deleted key has mod revision 0, so comparing revisions alone would not notice a deletion.
    overwritten_keys = [
        difference.key
        for difference in changes.keys
        if difference.past is not None and difference.present is not None
    ]
    conditions = [*_unchanged_conditions(changes)]
    if len(changes.keys) <= _NESTED_OPERATIONS:
        conditions += [compare(key, "version", ">", 0) for key in overwritten_keys]
    elif not await _all_exist(client, overwritten_keys, timeout):
        return None
    operations: list[Operation] = [
        delete_request(difference.key)
        if difference.past is None
        else put_request(difference.key, difference.past)
        for difference in changes.keys
    ]
    if len(operations) > TXN_OPERATIONS:
        size = _NESTED_OPERATIONS
        operations = [txn_request((), operations[at : at + size]) for at in range(0, len(operations), size)]
    return txn_request(conditions, operations)


async def _all_exist(client: Keys, keys: Sequence[bytes], timeout: Duration | None) -> bool:
    for batch in batched(keys, TXN_OPERATIONS, strict=False):
        reads = txn_request((), [range_request(key, count_only=True) for key in batch])
        reply = await client.execute_txn(reads, timeout=timeout)
        if not all(response.response_range for response in reply.responses):
            return False
    return True


def _unchanged_conditions(changes: Differences) -> Sequence[Compare]:
    """Return conditions that the keys are unchanged. Many keys are grouped into ranges, which also cover the
    keys in between."""
    names = [difference.key for difference in changes.keys]
    size = math.ceil(len(names) / _NESTED_OPERATIONS) or 1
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
