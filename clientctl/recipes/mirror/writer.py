"""Applies a mirror's changes to its destination, each exactly once."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from clientctl.config import MirrorLimits
from clientctl.errors import InvalidRequest
from clientctl.recipes.guarded_writes import NO_ROOM_FOR_GUARD, write_in_batches
from clientctl.recipes.mirror.prefixes import printable
from clientctl.recipes.mirror.side import Side
from clientctl.recipes.outages import is_too_large
from clientctl.requests import compare, range_request, txn_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnResponse

Change = PutRequest | DeleteRangeRequest
"""A change to a single key."""


class Writer:
    """Writes one transaction at a time.

    A transaction is resent if its reply is lost. It is guarded by the condition that one of its keys has not
    been written since the previous transaction, so only the first attempt to arrive takes effect. etcd may
    still execute a delayed attempt after that key has been deleted again; raftd's sessions rule that out.
    """

    def __init__(self, destination: Side, limits: MirrorLimits) -> None:
        self.revision = 0
        """The destination's revision after the previous transaction. Set it before the first one."""
        self._destination = destination
        self._limits = limits

    async def write(self, changes: Sequence[Change]) -> None:
        """Apply the changes atomically. Raises `InvalidRequest` if that is impossible."""
        # The changes form a single item, because they must not be split.
        if await write_in_batches([changes], self._try_write, attempts_max=self._limits.rivals_max):
            key = (_first_put(changes) or changes[0]).key
            text = f"another program keeps writing {printable(key)} at the destination"
            raise InvalidRequest(errors.FAILED_PRECONDITION, text)

    async def _try_write(self, items: Sequence[Sequence[Change]]) -> Sequence[Sequence[Change]]:
        (changes,) = items
        put = _first_put(changes)
        # A put leaves a mod revision that shows whether the transaction has run. Deletions leave none, so
        # without a put every key needs a guard.
        guarded = changes if put is None else [put]
        request = txn_request(
            [compare(change.key, "mod", "<", self.revision + 1) for change in guarded],
            changes,
            [] if put is None else [range_request(put.key)],
        )
        try:
            reply = await self._destination.retry(partial(self._destination.client.execute_txn, request))
        except InvalidRequest as refusal:
            if len(changes) > 1 or not is_too_large(refusal):
                raise
            text = f"cannot mirror {printable(changes[0].key)}: {NO_ROOM_FOR_GUARD}"
            raise InvalidRequest(refusal.code, text) from None
        self.revision = reply.header.revision
        is_written = reply.succeeded or (put is not None and _has_value(reply, put))
        return [] if is_written else items


def _first_put(changes: Sequence[Change]) -> PutRequest | None:
    return next((change for change in changes if isinstance(change, PutRequest)), None)


def _has_value(reply: TxnResponse, put: PutRequest) -> bool:
    """True if the key already has the value, because an attempt whose response was lost took effect."""
    pairs = reply.responses[0].response_range.kvs
    return any((pair.value, pair.lease) == (put.value, put.lease) for pair in pairs)


def combined(revisions: Iterable[Sequence[Change]], limits: MirrorLimits) -> Iterator[list[Change]]:
    """Group the changes of successive revisions into transactions.

    A revision is not split unless it exceeds the limits. No transaction changes a key twice, so readers of
    the destination can see every version.
    """
    batch: list[Change] = []
    keys: set[bytes] = set()
    size = 0
    for changes in revisions:
        revision_fits = (
            len(batch) + len(changes) <= limits.operations_max
            and size + sum(map(_size, changes)) <= limits.bytes_max
            and keys.isdisjoint(change.key for change in changes)
        )
        for change in changes:
            is_full = len(batch) >= limits.operations_max or size + _size(change) > limits.bytes_max
            if batch and (is_full or not revision_fits):
                yield batch
                batch = []
                keys = set()
                size = 0
                revision_fits = True  # the rest of the revision is split only if a batch is full
            batch.append(change)
            keys.add(change.key)
            size += _size(change)
    if batch:
        yield batch


def _size(change: Change) -> int:
    """The size of a change plus its condition."""
    return change.ByteSize() + len(change.key)
