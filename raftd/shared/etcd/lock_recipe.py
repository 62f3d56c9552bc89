"""etcd's recipe for locks and elections: a queue of keys under one name, ordered by create revision.

Keys have the same form as in etcd's Go client, `<name>/<lease in hexadecimal>`. So Go clients, `clientctl`,
and callers of a node's lock service all wait in the same queues.

As in etcd, every key below the name has a place in the queue, even if it is unrelated to this lock.
"""

from collections.abc import Awaitable, Callable

from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)


class Obstructed(Exception):
    """The head of a queue is a key without a lease. Such a key is not a claim to the lock, and nobody would
    ever release it."""

    def __init__(self, name: bytes, key: bytes) -> None:
        super().__init__(
            f"{quoted(name)} would wait forever for the key {quoted(key)}, which has no lease: every key "
            "under the prefix of a lock or an election counts as a holder. Move the key, or choose another "
            "name"
        )


def quoted(key: bytes) -> str:
    """Return a key or a name for use in a message."""
    return repr(key.decode(errors="backslashreplace"))


def keys_of(name: bytes) -> tuple[bytes, bytes]:
    """Return the prefix of all keys of a queue, and the end of its range."""
    return name + b"/", name + b"0"


def key_of(name: bytes, lease: int) -> bytes:
    """Return the queue key for the holder of `lease`."""
    return b"%b/%x" % (name, lease)


def lingering_lease(lease: int) -> int:
    """Return the id of the lease that keeps a lock's key alive after the holder of `lease` has exited, for
    `clientctl lock --min-hold`. The function is its own inverse. It flips a high bit, because servers count
    their lease ids up in the low bits."""
    return lease ^ 1 << 62


def is_claim(name: bytes, key_value: KeyValue) -> bool:
    """Return True if a key in the queue was created by this recipe, for exactly this name."""
    return any(
        key_value.key == key_of(name, lease) for lease in (key_value.lease, lingering_lease(key_value.lease))
    )


def is_lock_key(key_value: KeyValue) -> bool:
    """Return True if a key with a lease is a claim to any lock or election, or a lock of python-etcd3."""
    return is_claim(key_value.key.rpartition(b"/")[0], key_value) or key_value.key.startswith(b"/locks/")


def is_held(key: bytes, revision: int) -> Compare:
    """Return the condition that the key created at `revision` still exists."""
    return Compare(target=Compare.CREATE, key=key, create_revision=revision)


def change(key: bytes, revision: int, lease: int, value: bytes) -> TxnRequest:
    """Return a transaction that sets the value of a queue entry, if the entry still exists. If `lease` is 0,
    the entry keeps its current lease, because an entry without a lease would never expire."""
    put = PutRequest(key=key, value=value, lease=lease, ignore_lease=not lease)
    return TxnRequest(compare=[is_held(key, revision)], success=[RequestOp(request_put=put)])


def entry(name: bytes, lease: int, value: bytes) -> TxnRequest:
    """Return a transaction that adds the lease's key to the end of a queue, or reads it if it already exists.
    Its last response is the head of the queue, for `is_first`."""
    key = key_of(name, lease)
    request = change(key, 0, lease, value)
    request.failure.add(request_range=RangeRequest(key=key))
    for branch in (request.success, request.failure):
        branch.add(request_range=first(name)).request_range.keys_only = True
    return request


def is_first(key: bytes, reply: TxnResponse) -> bool:
    """Return True if the reply to `entry` shows the key at the head of the queue, so it need not wait."""
    return reply.responses[-1].response_range.kvs[0].key == key


def release(key: bytes, revision: int) -> TxnRequest:
    """Return a transaction that deletes a queue entry, if it still exists."""
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
    return TxnRequest(compare=[is_held(key, revision)], success=[delete])


def withdrawal(name: bytes, key: bytes, revision: int) -> TxnRequest:
    """Return a transaction that deletes a queue entry only while an older key is ahead of it.

    A retry of an abandoned call uses the same key. So once the key is first in the queue, the retry may be
    holding the lock, and the key must not be deleted.
    """
    prefix, end = keys_of(name)
    is_oldest = Compare(
        target=Compare.CREATE, result=Compare.GREATER, key=prefix, range_end=end, create_revision=revision - 1
    )
    return TxnRequest(compare=[is_oldest], failure=[RequestOp(request_txn=release(key, revision))])


def first(name: bytes) -> RangeRequest:
    """Return a request for the key at the head of the queue, which is the current holder's."""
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
    warn: Callable[[bytes], object],
) -> ResponseHeader | None:
    """Wait until the key created at `revision` is first in the queue. Return the header of the reply that
    shows this, or None if the key was deleted.

    `until_deleted` watches a key from a given revision, and may return early. `warn` is called once for each
    key that has to be waited for although it is not a claim to this lock. Raises `Obstructed`.
    """
    oldest, next_older = first(name), first(name)
    oldest.max_create_revision = next_older.max_create_revision = revision - 1
    next_older.sort_order = RangeRequest.DESCEND
    foreign_keys: set[bytes] = set()
    while True:
        before = await read(next_older)
        own = await read(RangeRequest(key=key))
        if not own.kvs or own.kvs[0].create_revision != revision:
            return None
        if not before.kvs:
            return own.header
        if not (heads := (await read(oldest)).kvs):
            continue  # the older keys have been deleted since the first read
        head, predecessor = heads[0], before.kvs[0]
        if not head.lease:
            raise Obstructed(name, head.key)
        # Each waiter watches only its predecessor, so that a deletion wakes one waiter and not all. A
        # predecessor without a lease may be the holder's own data, which obstructs the queue only if the
        # holder leaves it behind. In that case, watch the holder instead.
        to_watch = predecessor if predecessor.lease else head
        for key_value in (head, to_watch):
            if not is_claim(name, key_value) and key_value.key not in foreign_keys:
                foreign_keys.add(key_value.key)
                warn(key_value.key)
        await until_deleted(to_watch.key, before.header.revision + 1)
