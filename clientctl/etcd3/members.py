"""python-etcd3's view of cluster members."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from raftd.shared.pb.rpc_pb2 import AlarmType


class Alarm(NamedTuple):
    alarm_type: AlarmType.ValueType
    member_id: int


class _Client(Protocol):
    def remove_member(self, member_id: int) -> None: ...

    def update_member(self, member_id: int, peer_urls: Sequence[str]) -> None: ...

    def list_alarms(self, member_id: int) -> Iterator[Alarm]: ...


class Member:
    """One member: `id`, `name`, `peer_urls` and `client_urls`."""

    def __init__(
        self,
        id: int,
        name: str,
        peer_urls: Sequence[str],
        client_urls: Sequence[str],
        etcd_client: _Client,
    ) -> None:
        self.id = id
        self.name = name
        self.peer_urls = peer_urls
        self.client_urls = client_urls
        self._etcd_client = etcd_client

    def __repr__(self) -> str:
        return f"<Member {self.name!r}, id {self.id:x}>"

    def __str__(self) -> str:
        return f"Member {self.id}: peer urls: {self.peer_urls}, client urls: {self.client_urls}"

    def remove(self) -> None:
        """Remove this member from the cluster."""
        self._etcd_client.remove_member(self.id)

    def update(self, peer_urls: Sequence[str]) -> None:
        """Change this member's peer URLs."""
        self._etcd_client.update_member(self.id, peer_urls)

    @property
    def active_alarms(self) -> Iterator[Alarm]:
        return self._etcd_client.list_alarms(member_id=self.id)
