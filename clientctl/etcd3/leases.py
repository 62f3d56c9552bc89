"""Leases of python-etcd3: nobody renews them but `refresh`."""

from typing import TYPE_CHECKING

from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, LeaseTimeToLiveResponse

if TYPE_CHECKING:
    from clientctl.etcd3.client import Etcd3Client


class Lease:
    """A lease with its `id` and its `ttl` in seconds."""

    def __init__(self, lease_id: int, ttl: int, etcd_client: "Etcd3Client") -> None:
        self.id = lease_id
        self.ttl = ttl
        self.etcd_client = etcd_client

    def _info(self) -> LeaseTimeToLiveResponse:
        return self.etcd_client.get_lease_info(self.id)

    def revoke(self) -> None:
        """End the lease, and delete its keys."""
        self.etcd_client.revoke_lease(self.id)

    def refresh(self) -> list[LeaseKeepAliveResponse]:
        """Let its time begin anew."""
        return list(self.etcd_client.refresh_lease(self.id))

    @property
    def remaining_ttl(self) -> int:
        """Seconds that are left; -1 after the end."""
        return self._info().TTL

    @property
    def granted_ttl(self) -> int:
        return self._info().grantedTTL

    @property
    def keys(self) -> list[bytes]:
        """The keys that go with the lease."""
        return list(self._info().keys)
