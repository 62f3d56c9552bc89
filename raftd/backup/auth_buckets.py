"""Converts users, roles and permissions to and from the buckets of etcd's database file. A *bucket* is
bbolt's word for a table."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from raftd.kv.auth.policy import Permission, Policy, User
from raftd.shared.pb import auth_pb2

BUCKETS: Final = (b"auth", b"authRoles", b"authUsers")
_ENABLED, _REVISION = b"authEnabled", b"authRevision"

Rows = Iterator[tuple[bytes, bytes]]


def buckets_of(policy: Policy) -> Mapping[bytes, Rows]:
    """Return the rows of each bucket, in order."""
    head = [(_ENABLED, b"\1" if policy.enabled else b"\0"), (_REVISION, policy.revision.to_bytes(8, "big"))]
    return dict(zip(BUCKETS, (iter(head), _roles(policy), _users(policy)), strict=True))


def _roles(policy: Policy) -> Rows:
    for name, permissions in sorted(policy.roles.items(), key=lambda item: item[0].encode()):
        role = auth_pb2.StoredRole(name=name.encode())
        for permission in permissions:
            kind = auth_pb2.Permission.Type.ValueType(permission.access)
            role.keyPermission.add(permType=kind, key=permission.key, range_end=permission.range_end)
        yield role.name, role.SerializeToString()


def _users(policy: Policy) -> Rows:
    for name, user in sorted(policy.users.items(), key=lambda item: item[0].encode()):
        options = auth_pb2.UserAddOptions(no_password=not user.password)
        stored = auth_pb2.StoredUser(
            name=name.encode(), password=user.password, roles=user.roles, options=options
        )
        yield stored.name, stored.SerializeToString()


def policy_in(rows: Callable[[bytes], Iterable[tuple[bytes, bytes]]]) -> Policy:
    """Read the policy from a file, given a function that returns a bucket's rows by its name."""
    head_rows, role_rows, user_rows = map(rows, BUCKETS)
    head = dict(head_rows)
    roles = [auth_pb2.StoredRole.FromString(row) for _, row in role_rows]
    users = [auth_pb2.StoredUser.FromString(row) for _, row in user_rows]
    return Policy(
        head.get(_ENABLED) == b"\1",
        int.from_bytes(head.get(_REVISION, b"\1"), "big"),
        {user.name.decode(): User(user.password, tuple(sorted(user.roles))) for user in users},
        {
            role.name.decode(): tuple(
                Permission(granted.permType, granted.key, granted.range_end) for granted in role.keyPermission
            )
            for role in roles
        },
    )
