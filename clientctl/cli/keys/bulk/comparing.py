"""Compares the records of an import with a cluster, without fetching the values of any other keys."""

from collections.abc import Sequence
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from clientctl.cli.keys.bulk.calls import Batch, Calls
from clientctl.cli.keys.bulk.key_files import Record
from clientctl.recipes.guarded_writes import halves
from clientctl.requests import range_request, txn_request
from raftd.shared.pb.kv_pb2 import KeyValue


class State(StrEnum):
    """How a record compares with the cluster. A key is equal if it has the record's value, and has a lease
    exactly if the record has a TTL."""

    NEW = "new"
    DIFFERENT = "different"
    EQUAL = "equal"


class Found(NamedTuple):
    """A record's state, and the revision that has last changed its key, or 0 if there is no such key."""

    record: Record
    state: State
    revision: int


async def compare_all(calls: Calls, batch: Batch) -> list[Found]:
    """Return the state of each record. The batch must be sorted by key. Raises `Refused`, or the client's
    errors."""
    if len(batch) == 1:
        return [await _compare_one(calls, batch[0])]
    if (pairs := await _read_as_range(calls, batch)) is None:
        request = txn_request([], [range_request(record.key) for record in batch])
        if (reply := await calls.transact(batch, request)) is None:
            # The server has refused a transaction of this size.
            return [found for half in halves(batch) for found in await compare_all(calls, half)]
        pairs = [pair for answer in reply.responses for pair in answer.response_range.kvs]
    by_key = {pair.key: pair for pair in pairs}
    return [_compare_with(record, by_key.get(record.key)) for record in batch]


async def _compare_one(calls: Calls, record: Record) -> Found:
    read = partial(calls.client.execute_range, range_request(record.key))
    reply = await calls.make_for([record], read)
    assert reply is not None
    return _compare_with(record, reply.kvs[0] if reply.kvs else None)


async def _read_as_range(calls: Calls, batch: Batch) -> Sequence[KeyValue] | None:
    """Read from the first key to the last, which is much cheaper than key by key. Return None if other keys
    lie between them, or the range is forbidden in part."""
    keys = {record.key for record in batch}
    # Read only the keys first, so that no values of other keys are fetched.
    for keys_only in (True, False):
        request = range_request(batch[0].key, batch[-1].key + b"\0", limit=len(batch), keys_only=keys_only)
        reply = await calls.make_for(batch, partial(calls.client.execute_range, request))
        if reply is None or reply.more or not keys.issuperset(pair.key for pair in reply.kvs):
            return None
        if not reply.kvs:
            return []
    assert reply is not None
    return reply.kvs


def _compare_with(record: Record, pair: KeyValue | None) -> Found:
    if pair is None:
        return Found(record, State.NEW, 0)
    is_equal = pair.value == record.value and bool(pair.lease) == bool(record.ttl)
    return Found(record, State.EQUAL if is_equal else State.DIFFERENT, pair.mod_revision)
