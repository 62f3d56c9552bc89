"""The methods that each role may call. With TLS, a method that is not listed cannot be called.

Listeners also restrict roles regardless of this table: a peer port admits only nodes, and a proxy admits no
proxies. A proxy's call on behalf of a client is also checked against that client's role.
"""

from collections.abc import Mapping
from typing import Final

from raftd.shared.errors import PERMISSION_DENIED_ERROR, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason
from raftd.shared.tls.identity import ADMIN_ROLES, CLIENT_ROLES, Role

_ALL: Final = CLIENT_ROLES | {Role.PROXY}
_ADMINS: Final = ADMIN_ROLES
_NODES: Final = frozenset((Role.NODE,))


def admin_needed(role: Role) -> Status:
    """Return the error for a certificate of this role calling an administrators' method.

    etcd has no such roles and never returns this error, but the text still starts with etcd's.
    """
    code, text = PERMISSION_DENIED_ERROR
    how = "issue one under a new name: clientctl certs issue --admin NAME"
    return Status(
        code,
        f"{text}: this needs a certificate with the role admin, not {role}; {how}",
        Outcome.NOT_DONE,
        reason=Reason.ADMIN_NEEDED,
    )


def _rows(service: str, roles: frozenset[Role], *methods: str) -> dict[str, frozenset[Role]]:
    return {f"/{service}/{method}": roles for method in methods}


ALLOWED_ROLES: Final[Mapping[str, frozenset[Role]]] = {
    **_rows("etcdserverpb.KV", _ALL, "Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact"),
    **_rows("raftd.keys.Keys", _ALL, "Folders", "Changed", "TakeBack"),
    **_rows("raftd.usage.Usage", _ALL, "Sizes", "FinishCompaction"),
    **_rows("raftd.usage.Usage", _ADMINS, "Top", "ReportBackupAge"),
    # Without client certificates, a proxy looks like any client.
    **_rows("raftd.usage.Usage", frozenset((Role.PROXY, Role.ETCD_CLIENT)), "Report"),
    **_rows("etcdserverpb.Watch", _ALL, "Watch"),
    **_rows(
        "etcdserverpb.Lease",
        _ALL,
        *("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"),
    ),
    **_rows("v3lockpb.Lock", _ALL, "Lock", "Unlock"),
    **_rows("v3electionpb.Election", _ALL, "Campaign", "Proclaim", "Leader", "Observe", "Resign"),
    # Managing users requires both the root user and an administrator's certificate.
    **_rows("etcdserverpb.Auth", _ALL, "Authenticate", "UserGet", "RoleGet"),
    **_rows(
        "etcdserverpb.Auth",
        _ADMINS,
        *("AuthEnable", "AuthDisable", "AuthStatus"),
        *("UserAdd", "UserList", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole"),
        *("RoleAdd", "RoleList", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission"),
    ),
    **_rows("raftd.session.Session", _ALL, "Stream"),
    **_rows("raftd.table.LeaderTable", _ALL, "Watch", "Counters", "Report"),
    **_rows("grpc.health.v1.Health", _ALL, "Check", "List", "Watch"),
    **_rows("grpc.reflection.v1.ServerReflection", _ALL, "ServerReflectionInfo"),
    **_rows("grpc.reflection.v1alpha.ServerReflection", _ALL, "ServerReflectionInfo"),
    **_rows("etcdserverpb.Cluster", _ALL, "MemberList"),
    **_rows("etcdserverpb.Cluster", _ADMINS, "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"),
    # `etcdctl endpoint health` asks for alarms; the handler lets only administrators raise or clear them.
    **_rows("etcdserverpb.Maintenance", _ALL, "Status", "Alarm"),
    # In etcd these require root, because each reads all data or interrupts the service.
    **_rows(
        "etcdserverpb.Maintenance",
        _ADMINS,
        *("Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"),
    ),
    **_rows(
        "raftd.peer.Peer",
        _NODES,
        "Control",
        "Data",
        "Commands",
        "Leases",
        "Identify",
        "Snapshot",
        "ChangeMembers",
        "Alarm",
        "Hash",
        "Reclaim",
        "Echo",
    ),
}
