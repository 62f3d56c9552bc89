"""Applies changes of users, roles and permissions, with etcd's rules and errors.

A command of kind AUTH holds the name of a method of etcd's Auth service and its request. The node that
received the request has replaced the password by its hash (`raftd.services.auth.service`), so no password
enters the log.
"""

from base64 import b64decode
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from google.protobuf.message import Message

from raftd.kv.auth.policy import POLICY_VERSION, ROOT, Permission, Policy, User
from raftd.kv.mvcc.store import interval
from raftd.shared import errors
from raftd.shared.encoding.msgpack_packer import pack, unpack
from raftd.shared.pb import auth_pb2

SET_TOKEN_KEY: Final = "SetTokenKey"
"""Our own method, not etcd's. Its request is the signing key, and it has no effect if a key is already
set."""


def encode_change(method: str, request: bytes) -> bytes:
    """Return the request of a command of kind AUTH."""
    encoded: bytes = pack((method, request))
    return encoded


def apply_change(policy: Policy, command: bytes) -> Policy:
    """Return the policy after a command of kind AUTH; the same object if nothing has changed. Raises
    Status."""
    method, serialized = unpack(command)
    if method == SET_TOKEN_KEY:
        return policy if policy.token_key else replace(policy, token_key=serialized)
    request_type, change = _CHANGES[method]
    after: Policy = change(policy, request_type.FromString(serialized))
    return after


def _enable(policy: Policy, request: auth_pb2.AuthEnableRequest) -> Policy:
    if policy.enabled:
        return policy
    if ROOT not in policy.users:
        raise errors.ROOT_USER_NOT_EXIST.status()
    if not policy.is_root(ROOT):
        raise errors.ROOT_ROLE_NOT_EXIST.status()
    return replace(policy, enabled=True)


def _disable(policy: Policy, request: auth_pb2.AuthDisableRequest) -> Policy:
    if not policy.enabled:
        return policy
    # Dropping the signing key revokes all tokens. Older versions of the policy keep the key.
    token_key = b"" if policy.version >= POLICY_VERSION else policy.token_key
    return _next_revision(policy, enabled=False, token_key=token_key)


def _add_user(policy: Policy, request: auth_pb2.AuthUserAddRequest) -> Policy:
    if not request.name:
        raise errors.USER_EMPTY.status()
    if request.name in policy.users:
        raise errors.USER_EXISTS.status()
    return _with_user(policy, request.name, User(b64decode(request.hashedPassword)))


def _delete_user(policy: Policy, request: auth_pb2.AuthUserDeleteRequest) -> Policy:
    if policy.enabled and request.name == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT.status()
    _existing_user(policy, request.name)  # raises if there is no such user
    return _next_revision(
        policy, users={name: user for name, user in policy.users.items() if name != request.name}
    )


def _change_password(policy: Policy, request: auth_pb2.AuthUserChangePasswordRequest) -> Policy:
    user = _existing_user(policy, request.name)
    if not user.password:  # As in etcd, a user who was added without a password can never sign in with one.
        return _next_revision(policy)
    return _with_user(policy, request.name, user._replace(password=b64decode(request.hashedPassword)))


def _grant_role(policy: Policy, request: auth_pb2.AuthUserGrantRoleRequest) -> Policy:
    user = _existing_user(policy, request.user)
    if request.role != ROOT and request.role not in policy.roles:
        raise errors.ROLE_NOT_FOUND.status()
    if request.role in user.roles:
        return policy
    roles = tuple(sorted((*user.roles, request.role)))
    return _with_user(policy, request.user, user._replace(roles=roles))


def _revoke_role(policy: Policy, request: auth_pb2.AuthUserRevokeRoleRequest) -> Policy:
    if policy.enabled and request.name == request.role == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT.status()
    user = _existing_user(policy, request.name)
    if request.role not in user.roles:
        raise errors.ROLE_NOT_GRANTED.status()
    return _with_user(policy, request.name, _without_role(user, request.role))


def _add_role(policy: Policy, request: auth_pb2.AuthRoleAddRequest) -> Policy:
    if not request.name:
        raise errors.ROLE_EMPTY.status()
    if request.name in policy.roles:
        raise errors.ROLE_EXISTS.status()
    return _next_revision(policy, roles={**policy.roles, request.name: ()})


def _delete_role(policy: Policy, request: auth_pb2.AuthRoleDeleteRequest) -> Policy:
    if policy.enabled and request.role == ROOT:
        raise errors.INVALID_AUTH_MANAGEMENT.status()
    _existing_permissions(policy, request.role)  # raises if there is no such role
    return _next_revision(
        policy,
        roles={name: role for name, role in policy.roles.items() if name != request.role},
        users={name: _without_role(user, request.role) for name, user in policy.users.items()},
    )


def _grant_permission(policy: Policy, request: auth_pb2.AuthRoleGrantPermissionRequest) -> Policy:
    if not request.HasField("perm"):
        raise errors.PERMISSION_NOT_GIVEN.status()
    given = Permission(request.perm.permType, request.perm.key, request.perm.range_end)
    keys = interval(given.key, given.range_end)
    if not given.key or (keys is not None and keys.end is not None and keys.end <= keys.start):
        raise errors.INVALID_AUTH_MANAGEMENT.status()
    # `[1:]` is the key and the range end. The new permission replaces one for the same range.
    kept = [
        permission
        for permission in _existing_permissions(policy, request.name)
        if permission[1:] != given[1:]
    ]
    permissions = tuple(sorted((*kept, given), key=lambda permission: permission[1:]))
    return _next_revision(policy, roles={**policy.roles, request.name: permissions})


def _revoke_permission(policy: Policy, request: auth_pb2.AuthRoleRevokePermissionRequest) -> Policy:
    before = _existing_permissions(policy, request.role)
    left = tuple(permission for permission in before if permission[1:] != (request.key, request.range_end))
    if len(left) == len(before):
        raise errors.PERMISSION_NOT_GRANTED.status()
    return _next_revision(policy, roles={**policy.roles, request.role: left})


_CHANGES: Final[Mapping[str, tuple[type[Message], Callable[[Policy, Any], Policy]]]] = {
    "AuthEnable": (auth_pb2.AuthEnableRequest, _enable),
    "AuthDisable": (auth_pb2.AuthDisableRequest, _disable),
    "UserAdd": (auth_pb2.AuthUserAddRequest, _add_user),
    "UserDelete": (auth_pb2.AuthUserDeleteRequest, _delete_user),
    "UserChangePassword": (auth_pb2.AuthUserChangePasswordRequest, _change_password),
    "UserGrantRole": (auth_pb2.AuthUserGrantRoleRequest, _grant_role),
    "UserRevokeRole": (auth_pb2.AuthUserRevokeRoleRequest, _revoke_role),
    "RoleAdd": (auth_pb2.AuthRoleAddRequest, _add_role),
    "RoleDelete": (auth_pb2.AuthRoleDeleteRequest, _delete_role),
    "RoleGrantPermission": (auth_pb2.AuthRoleGrantPermissionRequest, _grant_permission),
    "RoleRevokePermission": (auth_pb2.AuthRoleRevokePermissionRequest, _revoke_permission),
}
CHANGING_METHODS: Final = frozenset(_CHANGES)


def _existing_user(policy: Policy, name: str) -> User:
    if name not in policy.users:
        raise errors.USER_NOT_FOUND.status()
    return policy.users[name]


def _existing_permissions(policy: Policy, role: str) -> tuple[Permission, ...]:
    if role not in policy.roles:
        raise errors.ROLE_NOT_FOUND.status()
    return policy.roles[role]


def _next_revision(policy: Policy, **changes: Any) -> Policy:
    return replace(policy, revision=policy.revision + 1, **changes)


def _with_user(policy: Policy, name: str, user: User) -> Policy:
    return _next_revision(policy, users={**policy.users, name: user})


def _without_role(user: User, role: str) -> User:
    return user._replace(roles=tuple(name for name in user.roles if name != role))
