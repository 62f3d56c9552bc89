"""etcdctl's "fields" output format: one line with the name and value of each field."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from google.protobuf.message import Message

from clientctl.cli.output.permissions import access_name
from clientctl.cli.output.quoting import quoted
from raftd.shared.pb import auth_pb2, kv_pb2, rpc_pb2


def field_lines(reply: Message) -> bytes:
    """Format a reply: its header, then its other fields."""
    return as_lines(_reply(reply))


def as_lines(lines: Iterable[str]) -> bytes:
    """Join and encode lines for output."""
    return "\n".join([*lines, ""]).encode("utf-8", "surrogateescape")


def field(name: str, value: str | bytes | int) -> str:
    """Format one field. Strings are quoted."""
    if isinstance(value, bool):
        text = "true" if value else "false"
    elif isinstance(value, int):
        text = str(value)
    else:
        text = quoted(value if isinstance(value, bytes) else value.encode("utf-8", "surrogateescape"))
    return f'"{name}" : {text}'


def pair_lines(pair: Any, prefix: str = "") -> str:
    """Return the lines of a key and its value, without the last line's end."""
    return (
        f'"{prefix}Key" : {quoted(pair.key)}\n'
        f'"{prefix}CreateRevision" : {pair.create_revision}\n'
        f'"{prefix}ModRevision" : {pair.mod_revision}\n'
        f'"{prefix}Version" : {pair.version}\n'
        f'"{prefix}Value" : {quoted(pair.value)}\n'
        f'"{prefix}Lease" : {pair.lease}'
    )


def header_lines(header: Any) -> Iterator[str]:
    """Yield the lines of a reply's header."""
    yield field("ClusterID", header.cluster_id)
    yield field("MemberID", header.member_id)
    yield field("Revision", header.revision)
    yield field("RaftTerm", header.raft_term)


def status_lines(endpoint: str, status: rpc_pb2.StatusResponse) -> bytes:
    """Format the status of a server."""
    return field_lines(status) + as_lines((field("Endpoint", endpoint), ""))


def hash_lines(endpoint: str, reply: rpc_pb2.HashKVResponse) -> bytes:
    """Format the checksum of a server's history."""
    return as_lines((*header_lines(reply.header), field("Endpoint", endpoint), field("Hash", reply.hash), ""))


def health_lines(endpoint: str, took: str, error: str) -> bytes:
    """Format the health of a server. An empty `error` means healthy."""
    lines = (field("Endpoint", endpoint), field("Health", not error), f'"Took" : {took}')
    return as_lines((*lines, f'"Error" : {error}', ""))


def _reply(reply: Any) -> Iterator[str]:
    yield from header_lines(reply.header)
    # Reply types without a formatter have nothing to show beyond the header.
    yield from _BODIES.get(type(reply), lambda _: ())(reply)


def _range(reply: rpc_pb2.RangeResponse) -> Iterator[str]:
    for pair in reply.kvs:
        yield pair_lines(pair)
    yield field("More", reply.more)
    yield field("Count", reply.count)


def _put(reply: rpc_pb2.PutResponse) -> Iterator[str]:
    if reply.HasField("prev_kv"):
        yield pair_lines(reply.prev_kv, "Prev")


def _delete(reply: rpc_pb2.DeleteRangeResponse) -> Iterator[str]:
    yield field("Deleted", reply.deleted)
    for pair in reply.prev_kvs:
        yield pair_lines(pair, "Prev")


def _txn(reply: rpc_pb2.TxnResponse) -> Iterator[str]:
    yield field("Succeeded", reply.succeeded)
    for response in reply.responses:
        if (kind := response.WhichOneof("response")) is not None:
            yield from _reply(getattr(response, kind))


def _watch(reply: rpc_pb2.WatchResponse) -> Iterator[str]:
    for event in reply.events:
        yield f'"Type" : {kv_pb2.Event.EventType.Name(event.type)}'
        if event.HasField("prev_kv"):
            yield pair_lines(event.prev_kv, "Prev")
        yield pair_lines(event.kv)


def _grant(reply: rpc_pb2.LeaseGrantResponse | rpc_pb2.LeaseKeepAliveResponse) -> Iterator[str]:
    yield field("ID", reply.ID)
    yield field("TTL", reply.TTL)


def _time_to_live(reply: rpc_pb2.LeaseTimeToLiveResponse) -> Iterator[str]:
    yield field("ID", reply.ID)
    yield field("TTL", reply.TTL)
    yield field("GrantedTTL", reply.grantedTTL)
    for key in reply.keys:
        yield field("Key", key)


def _leases(reply: rpc_pb2.LeaseLeasesResponse) -> Iterator[str]:
    for lease in reply.leases:
        yield field("ID", lease.ID)


def _members(reply: Any) -> Iterator[str]:
    for member in reply.members:
        yield field("ID", member.ID)
        yield field("Name", member.name)
        for url in member.peerURLs:
            yield field("PeerURL", url)
        for url in member.clientURLs:
            yield field("ClientURL", url)
        yield field("IsLearner", member.isLearner)
        yield ""


def _alarms(reply: rpc_pb2.AlarmResponse) -> Iterator[str]:
    for alarm in reply.alarms:
        yield field("MemberID", alarm.memberID)
        yield f'"AlarmType" : {rpc_pb2.AlarmType.Name(alarm.alarm)}'
        yield ""


def _status(reply: rpc_pb2.StatusResponse) -> Iterator[str]:
    yield field("Version", reply.version)
    yield field("DBSize", reply.dbSize)
    yield field("Leader", reply.leader)
    yield field("IsLearner", reply.isLearner)
    yield field("RaftIndex", reply.raftIndex)
    yield field("RaftTerm", reply.raftTerm)
    yield field("RaftAppliedIndex", reply.raftAppliedIndex)
    yield f'"Errors" : [{" ".join(reply.errors)}]'


def _permissions(reply: auth_pb2.AuthRoleGetResponse) -> Iterator[str]:
    for permission in reply.perm:
        yield f'"PermType" :  {access_name(permission)}'
        yield field("Key", permission.key)
        yield field("RangeEnd", permission.range_end)


def _names(heading: str, names: Iterable[str]) -> Iterator[str]:
    yield " ".join((f'"{heading}" :', *(quoted(name.encode()) for name in names)))


_BODIES: Mapping[type, Callable[[Any], Iterable[str]]] = {
    rpc_pb2.RangeResponse: _range,
    rpc_pb2.PutResponse: _put,
    rpc_pb2.DeleteRangeResponse: _delete,
    rpc_pb2.TxnResponse: _txn,
    rpc_pb2.WatchResponse: _watch,
    rpc_pb2.LeaseGrantResponse: _grant,
    rpc_pb2.LeaseKeepAliveResponse: _grant,
    rpc_pb2.LeaseTimeToLiveResponse: _time_to_live,
    rpc_pb2.LeaseLeasesResponse: _leases,
    rpc_pb2.MemberListResponse: _members,
    rpc_pb2.MemberAddResponse: _members,
    rpc_pb2.MemberRemoveResponse: _members,
    rpc_pb2.MemberUpdateResponse: _members,
    rpc_pb2.MemberPromoteResponse: _members,
    rpc_pb2.AlarmResponse: _alarms,
    rpc_pb2.StatusResponse: _status,
    auth_pb2.AuthRoleGetResponse: _permissions,
    auth_pb2.AuthRoleListResponse: lambda reply: _names("Roles", reply.roles),
    auth_pb2.AuthUserGetResponse: lambda reply: _names("Roles", reply.roles),
    auth_pb2.AuthUserListResponse: lambda reply: _names("Users", reply.users),
}
"""The formatter for the fields after the header, by reply type."""
