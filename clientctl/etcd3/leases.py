"""python-etcd3's leases. Except in the block of a lock, they are renewed only by calls to `refresh`."""

from collections.abc import Iterator
from typing import Protocol

from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, LeaseTimeToLiveResponse


class _Client(Protocol):
    def get_lease_info(self, lease_id: int) -> LeaseTimeToLiveResponse: ...

    def revoke_lease(self, lease_id: int) -> None: ...

    def refresh_lease(self, lease_id: int) -> Iterator[LeaseKeepAliveResponse]: ...


class Lease:
    """A lease with its `id` and its `ttl` in seconds."""

    def __init__(self, lease_id: int, ttl: int, etcd_client: _Client) -> None:
        self.id = lease_id
        self.ttl = ttl
        self.etcd_client = etcd_client

    def __repr__(self) -> str:
        return f"<Lease {self.id:016x}, ttl {self.ttl} s>"

    def _info(self) -> LeaseTimeToLiveResponse:
        return self.etcd_client.get_lease_info(self.id)

    def revoke(self) -> None:
        """Revoke the lease and delete its keys."""
        self.etcd_client.revoke_lease(self.id)

    def refresh(self) -> list[LeaseKeepAliveResponse]:
        """Renew the lease once."""
        return list(self.etcd_client.refresh_lease(self.id))

    @property
    def remaining_ttl(self) -> int:
        """The remaining seconds; -1 once the lease has ended."""
        return self._info().TTL

    @property
    def granted_ttl(self) -> int:
        return self._info().grantedTTL

    @property
    def keys(self) -> list[bytes]:
        """The keys attached to the lease."""
        return list(self._info().keys)
