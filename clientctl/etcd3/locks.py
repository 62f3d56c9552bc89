"""Locks of python-etcd3: whoever creates the key holds the lock. They exclude each other with those of
python-etcd3 itself, not with `Client.lock`."""

import time
import uuid
from typing import TYPE_CHECKING, Self

from clientctl.etcd3.exceptions import WatchTimedOut
from clientctl.etcd3.leases import Lease
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, WatchCreateRequest

if TYPE_CHECKING:
    from clientctl.etcd3.client import Etcd3Client


class Lock:
    """A lock by `name`. It ends `ttl` seconds after `acquire`, or after the last `refresh`."""

    lock_prefix = "/locks/"

    def __init__(self, name: str, ttl: int = 60, etcd_client: "Etcd3Client | None" = None) -> None:
        self.name = name
        self.ttl = ttl
        if etcd_client is not None:
            self.etcd_client = etcd_client
        self.key = self.lock_prefix + self.name
        self.lease: Lease | None = None
        self.uuid = uuid.uuid1().bytes

    def acquire(self, timeout: float | None = 10) -> bool:
        """Return True once the lock is held, or False after `timeout` seconds; None waits for ever."""
        client, parts = self.etcd_client, self.etcd_client.transactions
        give_up = None if timeout is None else time.monotonic() + timeout
        while True:
            lease = client.lease(self.ttl)
            reply = client.execute_transaction(
                compare=[parts.create(self.key) == 0],
                success=[parts.put(self.key, self.uuid, lease=lease)],
            )
            if reply.succeeded:
                self.lease = lease
                return True
            lease.revoke()
            left_s = None if give_up is None else give_up - time.monotonic()
            if left_s is not None and left_s <= 0:
                return False
            try:
                client.watch_once(
                    self.key,
                    left_s,
                    start_revision=reply.header.revision + 1,
                    filters=[WatchCreateRequest.NOPUT],
                )
            except WatchTimedOut:
                return False

    def release(self) -> bool:
        """Return True if the lock was held."""
        parts = self.etcd_client.transactions
        succeeded, _ = self.etcd_client.transaction(
            compare=[parts.value(self.key) == self.uuid], success=[parts.delete(self.key)], failure=[]
        )
        return succeeded

    def refresh(self) -> list[LeaseKeepAliveResponse]:
        """Let its time begin anew."""
        if self.lease is None:
            raise ValueError("the lock has no lease: acquire it first")
        return self.lease.refresh()

    def is_acquired(self) -> bool:
        """True if this object holds the lock."""
        return self.etcd_client.get(self.key)[0] == self.uuid

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
