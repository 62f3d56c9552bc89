"""Lists the deletions in a range of keys, and reverts any number of keys, in parts that each fit into a
transaction. The functions take the Trio client.

    newest = (await deletions(client, b"config/", b"config0"))[-1]
    async for part in Parts(client, Selection(b"config/", b"config0", newest.revision - 1)):
        await take_back_part(client, part)

As in `clientctl.history`, keys with a lease are left out unless you ask for them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from clientctl.client import Client
from clientctl.config import TIMEOUT_S
from clientctl.history import Replay, reverting_txn
from clientctl.keys import Keys
from clientctl.recipes.comparison import Difference, Differences, Parts, Scope, Selection
from clientctl.recipes.guarded_writes import write_in_batches
from raftd.shared.pb.kv_pb2 import Event

__all__ = ["Deletion", "Parts", "Scope", "Selection", "deletions", "take_back_part"]


@dataclass(slots=True)
class Deletion:
    """A revision that deleted `count` keys. `missing` of them have not been written since."""

    revision: int
    first_key: bytes
    count: int = 0
    missing: int = 0


class DeletionLog:
    """Groups deleted keys by the revision that deleted them. Events must be reported in revision order."""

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
        """Return the keys that were deleted at `revision` and have not changed since."""
        return {key for key, deleted_at in self._deleted_at.items() if deleted_at == revision}

    async def compare(self, client: Keys, key: bytes, range_end: bytes, timeout: float) -> list[Deletion]:
        """Return the deletions, oldest first. Each one's `missing` counts its keys that the cluster still
        lacks."""
        missing = dict(self._deleted_at)
        if missing:
            async for page in client.get_pages(key, range_end, keys_only=True, timeout=timeout):
                for pair in page.kvs:
                    missing.pop(pair.key, None)
        copies = {revision: replace(deletion) for revision, deletion in self._deletions.items()}
        for revision in missing.values():
            copies[revision].missing += 1
        return list(copies.values())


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


async def take_back_part(client: Keys, part: Differences) -> int:
    """Revert these keys, without leases, and in one transaction if possible. Keys that were written after
    `part.revision` are skipped, and their number is returned. Raises the same errors as `Client.txn`."""

    async def revert(keys: Sequence[Difference]) -> Sequence[Difference]:
        request = await reverting_txn(client, replace(part, keys=keys))
        if request is not None and (await client.execute_txn(request)).succeeded:
            return []
        return keys

    return len(await write_in_batches(part.keys, revert, attempts_max=1))
