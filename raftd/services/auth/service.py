"""etcd's Auth service, on leaders and followers alike.

Changes to users, roles and permissions are commands in the log; passwords are hashed first. Queries are
linearizable reads.
"""

from contextlib import suppress
from typing import Any, Final

from google.protobuf.message import Message

from raftd.kv.auth.commands import CHANGING_METHODS, encode_change
from raftd.kv.auth.policy import ROOT, Permission, Policy
from raftd.kv.schema.log_entry import Kind
from raftd.node.node import Node
from raftd.services.auth.authentication import Authenticator
from raftd.services.auth.passwords import UNUSABLE_HASH, Caller, Passwords, check_hash
from raftd.services.auth.token_renewals import TokenRenewals
from raftd.services.auth.tokens import token_of
from raftd.services.response_header import Headers
from raftd.services.unary import Unary
from raftd.serving.token_format import CALLER_METADATA
from raftd.serving.transport.service import Handler, Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2
from raftd.shared.tls.identity import Role
from raftd.shared.transport.call import Call

_ALL_KEYS: Final = Permission(auth_pb2.Permission.READWRITE, b"", b"\0")
_UNVERIFIED: Final = errors.Error(
    errors.UNAVAILABLE,
    "raftd: invalid user ID or password, as far as this node knows: it has no leader, and may be out of date",
)


class Auth:
    """Handlers of etcdserverpb.Auth. `raftd.services.auth.authentication` has already authorized the
    caller."""

    def __init__(
        self,
        node: Node,
        authenticator: Authenticator,
        unary: Unary,
        renewals: TokenRenewals,
        headers: Headers,
    ) -> None:
        self._node = node
        self._authenticator = authenticator
        self._unary = unary
        self._renewals = renewals
        self._headers = headers
        self._passwords = Passwords()
        self.latest_policy = authenticator.latest_policy

    def service(self) -> Service:
        return Service(
            auth_pb2.DESCRIPTOR.services_by_name["Auth"],
            {
                **{method: self._change_handler(method) for method in CHANGING_METHODS},
                "Authenticate": self.authenticate,
                "AuthStatus": self.status,
                "UserGet": self.user_get,
                "UserList": self.user_list,
                "RoleGet": self.role_get,
                "RoleList": self.role_list,
            },
        )

    def _change_handler(self, method: str) -> Handler:
        reply_type = _REPLIES[method]

        async def handle(request: Any, call: Call) -> Message:
            return reply_type.FromString(await self.change(method, request, call.deadline, call.user))

        return handle

    async def change(self, method: str, request: Message, deadline: float, user: str = "") -> bytes:
        """Execute one of `CHANGING_METHODS`, and return its serialized reply. Raises Status."""
        if isinstance(request, auth_pb2.AuthUserChangePasswordRequest) and request.must_take_effect:
            request.must_take_effect = False  # the log has etcd's request
            existing_user = (await self.latest_policy(deadline)).users.get(request.name)
            if existing_user is not None and not existing_user.password:
                raise errors.USER_WITHOUT_PASSWORD.not_done()
        if isinstance(request, auth_pb2.AuthUserAddRequest | auth_pb2.AuthUserChangePasswordRequest):
            await self._hash_password(request)
        command = encode_change(method, request.SerializeToString())
        reply = await self._unary.write(Kind.AUTH, command, deadline, user)
        if method in ("UserAdd", "AuthEnable"):
            with suppress(Status):  # the change is done, and the leader catches up on the rest
                await self._renewals.prepare(await self._authenticator.latest_policy(deadline), deadline)
        return reply

    async def _hash_password(
        self, request: auth_pb2.AuthUserAddRequest | auth_pb2.AuthUserChangePasswordRequest
    ) -> None:
        password, request.password = request.password, ""
        is_new = isinstance(request, auth_pb2.AuthUserAddRequest)
        if isinstance(request, auth_pb2.AuthUserAddRequest) and request.options.no_password:
            request.hashedPassword = ""
        elif request.hashedPassword:
            check_hash(request.hashedPassword)
        elif password or is_new:  # like etcd, allow an empty password for a new user
            request.hashedPassword = await self._passwords.hashed(password)
        else:
            request.hashedPassword = UNUSABLE_HASH

    async def authenticate(
        self, request: auth_pb2.AuthenticateRequest, call: Call
    ) -> auth_pb2.AuthenticateResponse:
        password_hash = _hash_of(await self._policy(call), request.name)
        is_correct = await self._passwords.check(_caller(call), request.name, request.password, password_hash)
        # The password may have changed while the check was queued, and a token is signed with the password
        # hash.
        policy = await self._policy(call)
        if is_correct and not policy.token_key:
            await self._renewals.prepare(policy, call.deadline)
            policy = await self._policy(call)
        if _hash_of(policy, request.name) != password_hash or (is_correct and not policy.token_key):
            raise errors.USERS_CHANGED.status()
        if not is_correct:
            raise (_UNVERIFIED if self._node.quorum.is_lost else errors.AUTH_FAILED).status()
        return auth_pb2.AuthenticateResponse(
            header=self._headers.header(self._node.revision),
            token=token_of(policy, request.name, self._renewals.expiry_s()),
        )

    async def status(self, request: auth_pb2.AuthStatusRequest, call: Call) -> auth_pb2.AuthStatusResponse:
        policy = await self._policy(call)
        header = self._headers.header(self._node.revision)
        return auth_pb2.AuthStatusResponse(
            header=header, enabled=policy.enabled, authRevision=policy.revision
        )

    async def user_get(
        self, request: auth_pb2.AuthUserGetRequest, call: Call
    ) -> auth_pb2.AuthUserGetResponse:
        policy = await self._policy_of_user(call)
        if policy.enabled and policy.name_of(call.user) != request.name and not policy.is_root(call.user):
            raise errors.PERMISSION_DENIED_ERROR.status()
        if request.name not in policy.users:
            raise errors.USER_NOT_FOUND.status()
        header = self._headers.header(self._node.revision)
        return auth_pb2.AuthUserGetResponse(header=header, roles=policy.users[request.name].roles)

    async def user_list(
        self, request: auth_pb2.AuthUserListRequest, call: Call
    ) -> auth_pb2.AuthUserListResponse:
        policy = await self._policy(call)
        header = self._headers.header(self._node.revision)
        return auth_pb2.AuthUserListResponse(header=header, users=sorted(policy.users))

    async def role_get(
        self, request: auth_pb2.AuthRoleGetRequest, call: Call
    ) -> auth_pb2.AuthRoleGetResponse:
        policy = await self._policy_of_user(call)
        if policy.enabled and not policy.is_root(call.user):
            user = policy.users.get(policy.name_of(call.user) or "")
            if user is None or request.role not in user.roles:
                raise errors.PERMISSION_DENIED_ERROR.status()
        if request.role not in policy.roles:
            raise errors.ROLE_NOT_FOUND.status()
        permissions = [_ALL_KEYS] if request.role == ROOT else policy.roles[request.role]
        return auth_pb2.AuthRoleGetResponse(
            header=self._headers.header(self._node.revision),
            perm=[
                auth_pb2.Permission(
                    permType=auth_pb2.Permission.Type.ValueType(permission.access),
                    key=permission.key,
                    range_end=permission.range_end,
                )
                for permission in permissions
            ],
        )

    async def role_list(
        self, request: auth_pb2.AuthRoleListRequest, call: Call
    ) -> auth_pb2.AuthRoleListResponse:
        policy = await self._policy(call)
        header = self._headers.header(self._node.revision)
        return auth_pb2.AuthRoleListResponse(header=header, roles=sorted(policy.roles))

    async def _policy_of_user(self, call: Call) -> Policy:
        """Return the latest policy. Raises Status if, since the call was admitted, its token has been revoked
        or authentication has been enabled."""
        policy = await self._policy(call)
        if policy.enabled and not policy.name_of(call.user):
            raise errors.USERS_CHANGED.not_done()
        return policy

    async def _policy(self, call: Call) -> Policy:
        return await self._authenticator.latest_policy(call.deadline)


def _hash_of(policy: Policy, name: str) -> bytes:
    """Return a user's password hash, or empty if there is no such user. Raises Status."""
    if not policy.enabled:
        raise errors.AUTH_NOT_ENABLED.status()
    return policy.users[name].password if name in policy.users else b""


def _caller(call: Call) -> Caller:
    """Identify the client for fair queuing. An address forwarded by a proxy is trusted, unless the
    certificate shows that the caller is no proxy."""
    identity = call.identity
    may_be_proxy = identity is None or identity.role is Role.PROXY or not identity.name
    address = (may_be_proxy and call.metadata.get(CALLER_METADATA)) or call.peer
    return Caller(host=address.rpartition(":")[0], connection=f"{call.peer} {address}")


_REPLIES: Final[dict[str, type[Message]]] = {
    "AuthEnable": auth_pb2.AuthEnableResponse,
    "AuthDisable": auth_pb2.AuthDisableResponse,
    "UserAdd": auth_pb2.AuthUserAddResponse,
    "UserDelete": auth_pb2.AuthUserDeleteResponse,
    "UserChangePassword": auth_pb2.AuthUserChangePasswordResponse,
    "UserGrantRole": auth_pb2.AuthUserGrantRoleResponse,
    "UserRevokeRole": auth_pb2.AuthUserRevokeRoleResponse,
    "RoleAdd": auth_pb2.AuthRoleAddResponse,
    "RoleDelete": auth_pb2.AuthRoleDeleteResponse,
    "RoleGrantPermission": auth_pb2.AuthRoleGrantPermissionResponse,
    "RoleRevokePermission": auth_pb2.AuthRoleRevokePermissionResponse,
}
