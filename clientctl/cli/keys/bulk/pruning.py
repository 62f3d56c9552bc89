"""`import --prune`, which deletes the keys under a prefix that the file lacks."""

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from itertools import batched
from typing import Final

from clientctl.cli.keys.bulk.calls import Calls
from clientctl.config import TXN_OPERATIONS
from clientctl.recipes.guarded_writes import write_in_batches
from clientctl.requests import compare, delete_request, prefix_end, range_request, txn_request
from raftd.shared.pb.kv_pb2 import KeyValue

PRUNE_PAGE_KEYS: Final = 10_000
_DELETIONS_PER_TXN: Final = TXN_OPERATIONS // 2
"""Servers add the operations of a nested transaction to those of its parent."""


class Pruning:
    """Finds and deletes the surplus keys under `prefix`. Keys for which `is_in_file` is true are kept. The
    methods raise the client's errors."""

    def __init__(self, prefix: bytes, is_in_file: Callable[[bytes], bool]) -> None:
        self.prefix = prefix
        self.deleted = self.leased = self.written_meanwhile = 0
        """How many keys were deleted, and how many were kept for each of the two reasons."""
        self.undo_revision = 0
        """A revision at which all deleted keys existed; 0 until a deletion has been sent."""
        self._is_in_file = is_in_file
        self._start_revision = self._page_revision = 0

    async def begin(self, calls: Calls, *, writes: bool) -> None:
        """Check the user's permissions, and note the current revision. A key that is written after that
        revision is not deleted."""
        # The server checks the permissions for both branches, so the deletion goes into one that never runs.
        deletions = [delete_request(self.prefix, prefix=True)] if writes else []
        request = txn_request([compare(self.prefix, "mod", "<", 0)], deletions)
        self._start_revision = (await calls.make(partial(calls.client.execute_txn, request))).header.revision

    async def surplus(self, calls: Calls) -> AsyncIterator[list[KeyValue]]:
        """Yield the keys to delete. Each page is read at the latest revision, so that a compaction cannot
        make the scan fail."""
        request = range_request(self.prefix, prefix_end(self.prefix), limit=PRUNE_PAGE_KEYS, keys_only=True)
        while True:
            page = await calls.make(partial(calls.client.execute_range, request))
            self._page_revision = page.header.revision
            not_in_file = [pair for pair in page.kvs if not self._is_in_file(pair.key)]
            surplus = [
                pair for pair in not_in_file if not pair.lease and pair.mod_revision <= self._start_revision
            ]
            leased = sum(bool(pair.lease) for pair in not_in_file)
            self.leased += leased
            self.written_meanwhile += len(not_in_file) - leased - len(surplus)
            yield surplus
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"

    async def run(self, calls: Calls) -> None:
        async for surplus in self.surplus(calls):
            for batch in batched(surplus, _DELETIONS_PER_TXN, strict=False):
                self.undo_revision = self.undo_revision or self._page_revision
                await write_in_batches(batch, partial(self._delete, calls), attempts_max=1)

    async def _delete(self, calls: Calls, batch: Sequence[KeyValue]) -> Sequence[KeyValue]:
        """Delete the keys that are unchanged. Each key has its own guard, so the transaction is safe to
        repeat. Return an empty sequence, because no key needs another attempt."""
        deletions = [
            txn_request(
                [compare(pair.key, "mod", "=", pair.mod_revision)],
                [delete_request(pair.key)],
                [range_request(pair.key, count_only=True)],
            )
            for pair in batch
        ]
        reply = await calls.make(partial(calls.client.execute_txn, txn_request([], deletions)))
        # A deletion's reply has no count, so this sums the keys whose guard was false and that still exist.
        kept = sum(response.response_txn.responses[0].response_range.count for response in reply.responses)
        self.written_meanwhile += kept
        self.deleted += len(batch) - kept
        return ()
