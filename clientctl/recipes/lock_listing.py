"""Finds the locks, elections and semaphores under a prefix, and works out since when each is held."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched, chain
from typing import Final, Literal

import trio

from clientctl.client import Client
from clientctl.config import TXN_OPERATIONS
from clientctl.errors import KeyValueError
from clientctl.history import Follow, Replay
from clientctl.recipes.holders import Holder, holder_in
from clientctl.requests import range_request
from raftd.shared.etcd import lock_recipe
from raftd.shared.pb.kv_pb2 import Event, KeyValue

HISTORIES_AT_ONCE: Final = 32
"""How many locks have their history read at the same time."""


@dataclass(slots=True)
class HoldingKey:
    """A holder's key. `since_revision` is the revision at which it acquired the lock; 0 if unknown."""

    key: bytes
    value: bytes
    process: Holder | None
    create_revision: int
    since_revision: int = 0

    @property
    def has_waited(self) -> bool:
        """False only if the key is known to have acquired the lock without waiting."""
        return self.since_revision != self.create_revision


@dataclass(slots=True)
class HeldLock:
    """A lock, a semaphore or an election. The `kind` is inferred from the first key's value, and is "lock" if
    that value is empty."""

    name: bytes
    kind: Literal["lock", "semaphore", "election"]
    holders: list[HoldingKey]
    waiters: int


async def find_locks(client: Client, prefix: bytes, timeout_s: float) -> list[HeldLock]:
    """Return the locks whose names start with `prefix`. Raises the client's errors."""
    queues: defaultdict[bytes, list[bytes]] = defaultdict(list)
    revision = 0
    async for page in client.get_pages(prefix, prefix=True, keys_only=True):
        revision = revision or page.header.revision
        for pair in page.kvs:
            if pair.lease and lock_recipe.is_claim(name := pair.key.rpartition(b"/")[0], pair):
                queues[name].append(pair.key)
    pairs: dict[bytes, KeyValue] = {}
    # The scan has read only keys, so fetch the values of the lock keys at the same revision.
    for keys in batched(chain.from_iterable(queues.values()), TXN_OPERATIONS, strict=False):
        reply = await client.txn([], [range_request(key, revision=revision) for key in keys])
        pairs |= {pair.key: pair for response in reply.responses for pair in response.response_range.kvs}
    locks = [_lock_of(name, [pairs[key] for key in keys]) for name, keys in sorted(queues.items())]
    for batch in batched(locks, HISTORIES_AT_ONCE, strict=False):
        async with trio.open_nursery() as nursery:
            for lock in batch:
                nursery.start_soon(_find_since_revisions, client, lock, revision, timeout_s)
    return locks


def _lock_of(name: bytes, queue: list[KeyValue]) -> HeldLock:
    queue.sort(key=lambda pair: pair.create_revision)
    first = holder_in(queue[0].value)
    limit = max(1, first.limit or 1) if first else 1
    holders = [
        HoldingKey(pair.key, pair.value, holder_in(pair.value), pair.create_revision)
        for pair in queue[:limit]
    ]
    is_election = first is None and bool(queue[0].value)
    kind: Literal["lock", "semaphore", "election"] = "lock"
    if is_election or limit > 1:
        kind = "election" if is_election else "semaphore"
    return HeldLock(name, kind, holders, len(queue) - len(holders))


async def _find_since_revisions(client: Client, lock: HeldLock, revision: int, timeout_s: float) -> None:
    """Set `since_revision` of each holder, as far as the history reaches.

    A key acquires the lock when fewer older keys remain than the lock has permits.
    """
    first = lock.holders[0]
    permits = first.process.limit or 1 if first.process else 1
    deletions: list[Event] = []

    async def read(oldest: int, latest: int, follow: Follow) -> None:
        deletions.clear()
        await follow(max(oldest + 1, first.create_revision), revision, deletions.append)

    with suppress(KeyValueError):  # the listing is useful without these revisions
        replay = Replay(client, lock_recipe.keys_of(lock.name), timeout_s, deletions_only=True, prev_kv=True)
        _, oldest = await replay.run_with(read)
        for older_holders, holder in enumerate(lock.holders):
            departures_ahead = [
                deletion.kv.mod_revision for deletion in deletions if _was_ahead(deletion, holder)
            ]
            # The holder got its permit when only `permits_left - 1` of those deletions were still to come.
            permits_left = permits - older_holders
            if len(departures_ahead) >= permits_left:
                holder.since_revision = departures_ahead[-permits_left]
            elif oldest <= holder.create_revision:
                holder.since_revision = holder.create_revision


def _was_ahead(deletion: Event, holder: HoldingKey) -> bool:
    """True if the deleted key was older than the holder's, and still existed when the holder's key was
    created."""
    return 0 < deletion.prev_kv.create_revision < holder.create_revision < deletion.kv.mod_revision
