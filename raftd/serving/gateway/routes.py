"""Maps the gateway's paths to gRPC methods, as in etcd's .proto files. All use POST."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.serving.transport.service import Service
from raftd.shared.pb import auth_pb2, election_pb2, keys_pb2, lock_pb2, rpc_pb2, table_pb2, usage_pb2
from raftd.shared.transport.call import Start
from raftd.shared.transport.method import Method

_VERSIONS: Final = ("v3", "v3beta", "v3alpha")
"""The path prefixes. Older clients use the ones from before etcd 3.4."""

_Paths = Mapping[str, tuple[str, ...]]

_ETCD: Mapping[str, _Paths] = {
    "KV": {
        "Range": ("kv/range",),
        "Put": ("kv/put",),
        "DeleteRange": ("kv/deleterange",),
        "Txn": ("kv/txn",),
        "Compact": ("kv/compaction",),
    },
    "Watch": {"Watch": ("watch",)},
    "Lease": {
        "LeaseGrant": ("lease/grant",),
        "LeaseRevoke": ("lease/revoke", "kv/lease/revoke"),
        "LeaseKeepAlive": ("lease/keepalive",),
        "LeaseTimeToLive": ("lease/timetolive", "kv/lease/timetolive"),
        "LeaseLeases": ("lease/leases", "kv/lease/leases"),
    },
    "Cluster": {
        "MemberAdd": ("cluster/member/add",),
        "MemberRemove": ("cluster/member/remove",),
        "MemberUpdate": ("cluster/member/update",),
        "MemberList": ("cluster/member/list",),
        "MemberPromote": ("cluster/member/promote",),
    },
    "Maintenance": {
        "Alarm": ("maintenance/alarm",),
        "Status": ("maintenance/status",),
        "Defragment": ("maintenance/defragment",),
        "Hash": ("maintenance/hash",),
        "HashKV": ("maintenance/hashkv",),
        "Snapshot": ("maintenance/snapshot",),
        "MoveLeader": ("maintenance/transfer-leadership",),
        "Downgrade": ("maintenance/downgrade",),
    },
}
_AUTH: _Paths = {
    "AuthEnable": ("auth/enable",),
    "AuthDisable": ("auth/disable",),
    "AuthStatus": ("auth/status",),
    "Authenticate": ("auth/authenticate",),
    "UserAdd": ("auth/user/add",),
    "UserGet": ("auth/user/get",),
    "UserList": ("auth/user/list",),
    "UserDelete": ("auth/user/delete",),
    "UserChangePassword": ("auth/user/changepw",),
    "UserGrantRole": ("auth/user/grant",),
    "UserRevokeRole": ("auth/user/revoke",),
    "RoleAdd": ("auth/role/add",),
    "RoleGet": ("auth/role/get",),
    "RoleList": ("auth/role/list",),
    "RoleDelete": ("auth/role/delete",),
    "RoleGrantPermission": ("auth/role/grant",),
    "RoleRevokePermission": ("auth/role/revoke",),
}
_LOCK: _Paths = {"Lock": ("lock/lock",), "Unlock": ("lock/unlock",)}
_ELECTION: _Paths = {
    "Campaign": ("election/campaign",),
    "Proclaim": ("election/proclaim",),
    "Leader": ("election/leader",),
    "Observe": ("election/observe",),
    "Resign": ("election/resign",),
}
_KEYS: _Paths = {
    "Folders": ("keys/folders",),
    "Changed": ("keys/changed",),
    "TakeBack": ("keys/take-back",),
}
_USAGE: _Paths = {"Top": ("usage/top",), "Sizes": ("usage/sizes",)}
_TABLE: _Paths = {"Report": ("table/report",)}
"""These three are raftd's own services, which etcd does not have."""


@dataclass(frozen=True, slots=True)
class Route:
    """A method, its message types, and its implementation."""

    method: Method
    request: type[Message]
    reply: type[Message]
    start: Start


def routes(services: Iterable[Service]) -> Mapping[str, Route]:
    """Return the routes by path. Methods missing from `services` respond with UNIMPLEMENTED."""
    served = {service.name: service for service in services}
    found: dict[str, Route] = {}
    for descriptor, methods in (
        *((rpc_pb2.DESCRIPTOR.services_by_name[name], methods) for name, methods in _ETCD.items()),
        (auth_pb2.DESCRIPTOR.services_by_name["Auth"], _AUTH),
        (lock_pb2.DESCRIPTOR.services_by_name["Lock"], _LOCK),
        (election_pb2.DESCRIPTOR.services_by_name["Election"], _ELECTION),
        (keys_pb2.DESCRIPTOR.services_by_name["Keys"], _KEYS),
        (usage_pb2.DESCRIPTOR.services_by_name["Usage"], _USAGE),
        (table_pb2.DESCRIPTOR.services_by_name["LeaderTable"], _TABLE),
    ):
        service = served.get(descriptor.full_name) or Service(descriptor, {})
        for name, paths in methods.items():
            route = _route(descriptor.methods_by_name[name], service)
            found.update((f"/{version}/{path}", route) for version in _VERSIONS for path in paths)
    return found


def _route(descriptor: MethodDescriptor, service: Service) -> Route:
    method, start = service.methods[descriptor.name]
    return Route(
        method, GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type), start
    )
