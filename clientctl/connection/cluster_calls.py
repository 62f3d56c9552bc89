"""The administrative operations that consist only of unary calls. They need no event loop, so the command
line can run them without importing Trio."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from clientctl.arguments.durations import Duration
from clientctl.connection import link as links
from clientctl.errors import InvalidRequest, KeyValueError, not_done
from clientctl.requests import Consistency
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    HashKVRequest,
    HashKVResponse,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
    RangeRequest,
    StatusRequest,
    StatusResponse,
)
from raftd.shared.pb.table_pb2 import (
    CountersReply,
    CountersRequest,
    TableUpdate,
)
lazy from raftd.shared.pb.auth_pb2 import DESCRIPTOR


class ClusterCalls(ABC):
    """The methods of `clientctl.client.Client` for status, health, alarms and membership."""

    endpoints: Sequence[str]

    async def status(self, endpoint: str, *, timeout: Duration | None = None) -> StatusResponse:
        """Return the status of the server at `endpoint`: version, size, leader, term, indexes."""
        reply = await self._call(endpoint, links.MAINTENANCE["Status"], StatusRequest(), timeout)
        assert isinstance(reply, StatusResponse)
        return reply

    async def counters(self, endpoint: str, *, timeout: Duration | None = None) -> dict[str, int]:
        """Return the counters of the server at `endpoint` since it started, by name.

        The result is empty for servers without counters, such as etcd.
        """
        try:
            reply = await self._call(endpoint, links.LEADER_TABLE["Counters"], CountersRequest(), timeout)
        except KeyValueError as error:
            if error.code == errors.UNIMPLEMENTED:
                return {}
            raise
        assert isinstance(reply, CountersReply)
        return dict(reply.counters)

    async def member_names(self, endpoint: str | None = None) -> dict[int, str]:
        """Return the members' names by id, as far as a server knows them. The result is empty if no server
        answers, or if the server is etcd. Requires neither a quorum nor authentication."""
        candidates = await self._live_endpoints() if endpoint is None else (endpoint,)
        for candidate in candidates:
            with suppress(KeyValueError):
                table = await self.leader_table(candidate)
                return {} if table is None else {member.id: member.name for member in table.members}
        return {}

    async def health(self, endpoint: str, *, timeout: Duration | None = None) -> None:
        """Check the server at `endpoint` with a linearizable read. Raises `NotDone` if it cannot serve
        one."""
        try:
            await self._call(endpoint, links.KV["Range"], RangeRequest(key=b"health"), timeout)
        except KeyValueError as error:
            if error.code != errors.PERMISSION_DENIED:
                raise
            # A node may deny permission without consulting the leader, so the denial does not prove health.
            table = await self.leader_table(endpoint, timeout=timeout)
            if table is not None and not table.leader:
                raise not_done(*errors.NO_LEADER) from None

    async def hash_kv(
        self, endpoint: str, *, revision: int = 0, timeout: Duration | None = None
    ) -> HashKVResponse:
        """Return the hash of the history up to `revision` (0 for the latest) on the server at `endpoint`.

        Servers with equal histories return equal hashes, whether raftd or etcd.
        """
        reply = await self._call(
            endpoint, links.MAINTENANCE["HashKV"], HashKVRequest(revision=revision), timeout
        )
        assert isinstance(reply, HashKVResponse)
        return reply

    async def member_list(
        self,
        *,
        endpoint: str | None = None,
        timeout: Duration | None = None,
        consistency: Consistency = "linearizable",
    ) -> MemberListResponse:
        """Return the cluster's members. Without `endpoint`, the endpoints are tried until one answers. A
        "serializable" list is one server's local view, and needs no quorum."""
        candidates = self.endpoints if endpoint is None else (endpoint,)
        request = MemberListRequest(linearizable=consistency == "linearizable")
        reply = await self._call_any(candidates, links.CLUSTER["MemberList"], request, timeout)
        assert isinstance(reply, MemberListResponse)
        return reply

    async def alarm_list(self, *, timeout: Duration | None = None) -> AlarmResponse:
        """Return the cluster's alarms. While a NOSPACE alarm is active, the cluster accepts no new data."""
        return await self._alarm(AlarmRequest(action=AlarmRequest.GET), timeout)

    async def alarm_disarm(self, *, timeout: Duration | None = None) -> AlarmResponse:
        """Clear all alarms, and return those that were cleared. `timeout` applies to each call."""
        cleared = AlarmResponse()
        for alarm in (await self.alarm_list(timeout=timeout)).alarms:
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            cleared.alarms.extend((await self._alarm(request, timeout)).alarms)
        return cleared

    async def _alarm(self, request: AlarmRequest, timeout: Duration | None) -> AlarmResponse:
        reply = await self._call_any(self.endpoints, links.MAINTENANCE["Alarm"], request, timeout)
        assert isinstance(reply, AlarmResponse)
        return reply

    async def member_add(
        self,
        peer_urls: Sequence[str],
        *,
        learner: bool = False,
        name: str = "",
        timeout: Duration | None = None,
    ) -> MemberAddResponse:
        """Add a member that its peers will reach at `peer_urls`. Start its node afterwards.

        It becomes a voter automatically once it has caught up. A `learner` does so only through
        `member_promote`. Status pages show it as `name` until it has joined.
        """
        request = MemberAddRequest(peerURLs=peer_urls, isLearner=learner, name=name)
        return await self._change_membership("MemberAdd", request, MemberAddResponse, timeout)

    async def member_remove(self, member_id: int, *, timeout: Duration | None = None) -> MemberRemoveResponse:
        """Remove a member; its node stops."""
        return await self._change_membership(
            "MemberRemove", MemberRemoveRequest(ID=member_id), MemberRemoveResponse, timeout
        )

    async def member_update(
        self, member_id: int, peer_urls: Sequence[str], *, timeout: Duration | None = None
    ) -> MemberUpdateResponse:
        """Change a member's peer URLs."""
        request = MemberUpdateRequest(ID=member_id, peerURLs=peer_urls)
        return await self._change_membership("MemberUpdate", request, MemberUpdateResponse, timeout)

    async def member_promote(
        self, member_id: int, *, timeout: Duration | None = None
    ) -> MemberPromoteResponse:
        """Promote a learner that has caught up to a voter."""
        request = MemberPromoteRequest(ID=member_id)
        return await self._change_membership("MemberPromote", request, MemberPromoteResponse, timeout)

    async def call_auth(self, method: str, /, **fields: object) -> Any:
        """Like `call_once`, for a method of the Auth service and the fields of its request.

        :meta private:
        """
        descriptor = DESCRIPTOR.services_by_name["Auth"].methods_by_name[method]
        try:
            return await self.call_once(descriptor, GetMessageClass(descriptor.input_type)(**fields))
        except InvalidRequest as error:
            if error.code != errors.UNIMPLEMENTED:
                raise
            text = f"the server has no users, roles and permissions ({error.text})"
            raise InvalidRequest(error.code, text) from None

    async def _change_membership[Reply](
        self, method: str, request: Any, reply_type: type[Reply], timeout: Duration | None
    ) -> Reply:
        reply = await self.call_once(links.CLUSTER[method], request, timeout=timeout)
        assert isinstance(reply, reply_type)
        return reply

    @abstractmethod
    async def leader_table(self, endpoint: str, *, timeout: Duration | None = None) -> TableUpdate | None: ...

    @abstractmethod
    async def call_once(
        self,
        method: MethodDescriptor,
        request: Message,
        *,
        endpoint: str | None = None,
        timeout: Duration | None = None,
    ) -> Any: ...

    @abstractmethod
    async def _call(
        self, endpoint: str, method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        """Make a unary call that changes no data, at `endpoint`."""

    @abstractmethod
    async def _call_any(
        self, endpoints: Sequence[str], method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        """Make a unary call that is safe to retry, failing over between endpoints."""

    @abstractmethod
    async def _live_endpoints(self) -> Sequence[str]:
        """Return the endpoints, beginning with one that answers."""
