"""etcd's recipe for locks and elections: a queue of keys under one name, the oldest first.

The keys are those of etcd's Go client, `<name>/<lease in hexadecimal>`. So it stands in the same queues as
`clientctl`, and as the callers for whom a node waits.
"""

from collections.abc import Awaitable, Callable

from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
)


def keys_of(name: bytes) -> tuple[bytes, bytes]:
    """Return the prefix of all keys of a queue, and the end of its range."""
    return name + b"/", name + b"0"


def key_of(name: bytes, lease: int) -> bytes:
    """Return the key by which the holder of a lease stands in a queue."""
    return b"%b/%x" % (name, lease)


def is_held(key: bytes, revision: int) -> Compare:
    """Return the condition that the key created at this revision is still there."""
    return Compare(target=Compare.CREATE, key=key, create_revision=revision)


def change(key: bytes, revision: int, lease: int, value: bytes) -> TxnRequest:
    """Return the transaction that sets a value at a place, unless that is lost."""
    put = PutRequest(key=key, value=value, lease=lease)
    return TxnRequest(compare=[is_held(key, revision)], success=[RequestOp(request_put=put)])


def entry(key: bytes, lease: int, value: bytes) -> TxnRequest:
    """Return the transaction that creates a key at the end of its queue, or reads it if it stands there."""
    request = change(key, 0, lease, value)
    request.failure.add(request_range=RangeRequest(key=key))
    return request


def release(key: bytes, revision: int) -> TxnRequest:
    """Return the transaction that gives up a place, unless that is lost."""
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
    return TxnRequest(compare=[is_held(key, revision)], success=[delete])


def withdrawal(name: bytes, key: bytes, revision: int) -> TxnRequest:
    """Return the transaction that gives up a place only while an older key is ahead of it.

    A retry of an abandoned call has the same key. Once that is first, the retry may hold the lock.
    """
    prefix, end = keys_of(name)
    is_first = Compare(
        target=Compare.CREATE, result=Compare.GREATER, key=prefix, range_end=end, create_revision=revision - 1
    )
    return TxnRequest(compare=[is_first], failure=[RequestOp(request_txn=release(key, revision))])


def first(name: bytes) -> RangeRequest:
    """Return the request for the key that holds the name."""
    prefix, end = keys_of(name)
    return RangeRequest(
        key=prefix, range_end=end, sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND, limit=1
    )


async def wait_for_turn(
    name: bytes,
    key: bytes,
    revision: int,
    read: Callable[[RangeRequest], Awaitable[RangeResponse]],
    until_deleted: Callable[[bytes, int], Awaitable[None]],
) -> ResponseHeader | None:
    """Wait until nobody stands before the key created at `revision`, and return the header of the reply that
    shows it; None if the place is lost. `until_deleted` watches a key from a revision on; it may end
    early."""
    older = first(name)
    older.sort_order, older.max_create_revision = RangeRequest.DESCEND, revision - 1
    while True:
        before = await read(older)
        own = await read(RangeRequest(key=key))
        if not own.kvs or own.kvs[0].create_revision != revision:
            return None
        if not before.kvs:
            return own.header
        # Each watches only the key before its own, so that a deletion wakes one of them and not all.
        await until_deleted(before.kvs[0].key, before.header.revision + 1)
