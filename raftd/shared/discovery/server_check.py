"""Checks which server a connection leads to, before any call is sent on the connection.

A member advertises the address under which it knows itself. From another machine, or through a tunnel, that
address may lead to an unrelated cluster. Behind a load balancer, each connection may reach a different
member.
"""

from typing import Any, Final, NamedTuple

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2, table_pb2
from raftd.shared.reasons import Reason
from raftd.shared.transport.client.channel import not_connected
from raftd.shared.transport.stream import StreamEnded

_TABLE: Final = table_pb2.DESCRIPTOR.services_by_name["LeaderTable"].methods_by_name["Watch"]
_STATUS: Final = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Status"]
_WATCH: Final = rpc_pb2.DESCRIPTOR.services_by_name["Watch"].methods_by_name["Watch"]


class WrongServer(Status):
    """A call was not sent, because its connection does not end at the expected server."""


class WrongCluster(WrongServer):
    """The server belongs to a cluster other than the expected one."""


class ExpectedServer(NamedTuple):
    """The server that an address is expected to lead to. Without `member_id`, any server of the cluster is
    accepted. A proxy is accepted in place of any member, unless `is_member_itself` is set."""

    address: str
    cluster_id: int
    member_id: int = 0
    is_member_itself: bool = False

    async def check(self, channel: Any) -> None:
        """Ask the server for its ids, which requires neither a user nor a quorum. Raises WrongServer if they
        are not the expected ids, or the Status of a failed connection if the server does not report them."""
        try:
            identity = await _identify(channel)
        except StreamEnded:
            raise self._failure(Status, "it did not identify its cluster") from None
        except Status as failed:
            raise self._failure(Status, failed.text, failed.copy()) from None
        if not identity.cluster_id:
            raise self._failure(Status, "it does not know its cluster yet")
        if identity.cluster_id != self.cluster_id:
            raise self._failure(
                WrongCluster,
                f"from here it leads to cluster {identity.cluster_id:x}, not to {self.cluster_id:x}",
            )
        if self.member_id and self.is_member_itself and not identity.member_id:
            raise self._failure(
                WrongServer, f"from here it leads to a proxy, not to member {self.member_id:x}"
            )
        if self.member_id and identity.member_id not in (0, self.member_id):
            raise self._failure(
                WrongServer, f"from here it leads to member {identity.member_id:x}, not to {self.member_id:x}"
            )

    def _failure(self, kind: type[Status], problem: str, cause: Status | None = None) -> Status:
        template = not_connected(self.address, Reason.CONNECTION_FAILED, problem)
        return kind(*template.args, reason=template.reason, details=template.details, cause=cause)


async def _identify(channel: Any) -> table_pb2.TableUpdate | rpc_pb2.ResponseHeader:
    """Return a message with the server's ids. Raises Status or StreamEnded."""
    try:
        async with channel.stream(_TABLE, table_pb2.WatchTableRequest()) as stream:
            table: table_pb2.TableUpdate = (await stream.receive_all())[0]
            return table
    except Status as failed:
        if failed.code != errors.UNIMPLEMENTED:
            raise
    return await _identify_etcd(channel)


async def _identify_etcd(channel: Any) -> rpc_pb2.ResponseHeader:
    try:
        reply = await channel.unary(_STATUS, rpc_pb2.StatusRequest())
    except Status as failed:
        if failed.code == errors.UNAVAILABLE:
            raise
        # Newer etcd releases answer Status only for authenticated users. But the reply that rejects an
        # invalid watch also has a header with the ids.
        empty_range = rpc_pb2.WatchCreateRequest(key=b"b", range_end=b"a")
        async with channel.stream(_WATCH) as stream:
            await stream.send(rpc_pb2.WatchRequest(create_request=empty_range))
            reply = (await stream.receive_all())[0]
    header: rpc_pb2.ResponseHeader = reply.header
    return header
