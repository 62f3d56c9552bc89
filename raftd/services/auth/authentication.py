"""Says which user a call is for, and if that user may call the method at all.

A call brings a token, or comes from the holder of a certificate whose common name is a user's. Rights to keys
are checked where the keys are read and written (`raftd.kv.auth.authorization`). Without authentication
everybody may call everything, as far as certificates allow it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from raftd import config
from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.auth.policy import Policy
from raftd.kv.auth.token_renewals import expiry_s, renewed_until_s
from raftd.kv.schema.log_entry import Applied
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Read
from raftd.services.auth.token_renewals import TokenRenewals
from raftd.services.auth.tokens import verified
from raftd.services.unary import Unary
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.token_format import token_in
from raftd.shared.frontend.watch_rules import METHOD as WATCH_METHOD
from raftd.shared.frontend.watch_rules import refuse_watches
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service

TOKEN_CACHED_BYTES: Final = 1024


class Need(Enum):
    """What a caller needs while authentication is enabled."""

    NOTHING = "nothing"
    KEYS = "rights to the keys it names"
    """It may be called without a user, for whom each request is refused."""
    USER = "a user"
    """Whatever else the method asks for, its handler checks."""
    ROOT = "root"


def _rows(service: str, need: Need, *methods: str) -> dict[str, Need]:
    return {f"/{service}/{method}": need for method in methods}


NEEDS: Final[Mapping[str, Need]] = {
    **_rows("etcdserverpb.KV", Need.USER, "Range", "RangeStream", "Put", "DeleteRange", "Txn"),
    **_rows("etcdserverpb.KV", Need.ROOT, "Compact"),
    **_rows("etcdserverpb.Watch", Need.USER, "Watch"),
    **_rows(
        "etcdserverpb.Lease",
        Need.USER,
        *("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"),
    ),
    **_rows("v3lockpb.Lock", Need.USER, "Lock", "Unlock"),
    **_rows("v3electionpb.Election", Need.USER, "Campaign", "Proclaim", "Leader", "Observe", "Resign"),
    **_rows("raftd.session.Session", Need.KEYS, "Stream"),
    **_rows("etcdserverpb.Cluster", Need.USER, "MemberList"),
    **_rows("etcdserverpb.Cluster", Need.ROOT, "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"),
    **_rows("etcdserverpb.Maintenance", Need.USER, "Status", "Alarm"),
    **_rows(
        "etcdserverpb.Maintenance",
        Need.ROOT,
        *("Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"),
    ),
    **_rows("etcdserverpb.Auth", Need.NOTHING, "Authenticate"),
    # Users may look at themselves and their roles; the handlers check it.
    **_rows("etcdserverpb.Auth", Need.USER, "UserGet", "RoleGet"),
    **_rows(
        "etcdserverpb.Auth",
        Need.ROOT,
        *("AuthEnable", "AuthDisable", "AuthStatus"),
        *("UserAdd", "UserList", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole"),
        *("RoleAdd", "RoleList", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission"),
    ),
    # They tell who leads and how the node is, and no keys.
    **_rows("raftd.table.LeaderTable", Need.NOTHING, "Watch", "Counters"),
    **_rows("grpc.health.v1.Health", Need.NOTHING, "Check", "List", "Watch"),
    **_rows("grpc.reflection.v1.ServerReflection", Need.NOTHING, "ServerReflectionInfo"),
    **_rows("grpc.reflection.v1alpha.ServerReflection", Need.NOTHING, "ServerReflectionInfo"),
}
"""Every method of a client port. One that is missing here cannot be served."""


_DECIDE_THEMSELVES: Final = frozenset(
    {"/etcdserverpb.Auth/UserGet", "/etcdserverpb.Auth/RoleGet", "/etcdserverpb.Maintenance/Alarm"}
)
"""Some requests of these methods are root's alone."""


_WAITING: Final = frozenset({"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"})
"""Unary methods that answer when their caller's turn comes."""


@dataclass(slots=True)
class _Token:
    """A token that was verified with `key`. `expires_s` is in cluster time, and includes the renewals that
    this node has asked for. `user` is empty if the token was seen while authentication was surely off."""

    key: bytes
    user: str
    expires_s: int


def _generation(policy: Policy) -> tuple[int, bool]:
    """Return what orders policies. As in etcd, enabling authentication does not raise the revision."""
    return policy.revision, policy.enabled


class Authenticator:
    def __init__(
        self, node: Node, state_machine: StateMachine, unary: Unary, renewals: TokenRenewals
    ) -> None:
        self._node = node
        self._state_machine = state_machine
        self._unary = unary
        self._renewals = renewals
        self._policy = node.policy
        self._expiry_s = expiry_s(node.tables.cluster_time_ms)
        """When a token that is used now expires."""
        self._lasting: dict[Call, Need] = {}
        """Streams and other calls in flight that may last, each with what its method needs."""
        self._tokens: dict[str, _Token] = {}
        node.applied.append(self._applied)

    def guarded(self, service: Service) -> Service:
        """Return a service whose handlers find the user in `call.user`, and are called only for those who may
        call them."""
        for name, (method, handler) in service.methods.items():
            need = NEEDS[method.path]
            if handler is not None and need is not Need.NOTHING:
                asks_others = need is Need.ROOT or method.path in _DECIDE_THEMSELVES
                lasts = method.is_stream or method.path in _WAITING
                guarded = self._guarded(method.path, handler, need, lasts=lasts, asks_others=asks_others)
                service.methods[name] = method, guarded
        return service

    def _guarded(self, path: str, handler: Handler, need: Need, *, lasts: bool, asks_others: bool) -> Handler:
        """With `asks_others` it does not do that this node knew who may call a moment ago: what the handler
        does is not checked again."""

        async def answer(*arguments: Any) -> Any:
            call: Call = arguments[-1]
            try:
                policy = await self._admit(call, need, asks_others=asks_others)
            except Status as refused:
                if path != WATCH_METHOD:
                    raise
                return await refuse_watches(call, refused)
            if asks_others:
                call.is_root = not policy.enabled or policy.is_root(call.user)
            if not lasts:
                return await handler(*arguments)
            self._lasting[call] = need
            try:
                return await handler(*arguments)
            finally:
                del self._lasting[call]

        return answer

    async def present_policy(self, deadline: float, token: str = "") -> Policy:
        """Return users and roles after every change that was acknowledged before; without a quorum, as this
        node has them. Also loads the last renewal of `token`. Raises Status."""
        found: list[tuple[Policy, int]] = []

        def look(reader: Reader, budget: Budget) -> bytes:
            found.append((self._state_machine.policy(reader), renewed_until_s(reader, token) if token else 0))
            return b""

        await self._unary.read_latest(Read(look, needs_flush=False, internal=True), deadline)
        policy, renewed_s = found[-1]
        if not policy.enabled:
            if 0 < len(token) <= TOKEN_CACHED_BYTES:
                self._cache(token, _Token(b"", "", 0))
        elif (known := self._verified(policy, token)) is not None:
            known.expires_s = max(known.expires_s, renewed_s)
        return policy

    async def _admit(self, call: Call, need: Need, *, asks_others: bool) -> Policy:
        """Set `call.user`, and return the policy that admits the call. Raises Status.

        This node's policy may lag behind a change that the caller knows of, so it never refuses a call."""
        policy = self._node.policy
        if not (asks_others and self._node.has_leader) and self._refusal(call, need, policy) is None:
            return policy
        try:
            policy = await self.present_policy(call.deadline, token_in(call.metadata))
        except Status as failed:
            raise Status(failed.code, failed.text, errors.NOT_DONE_OUTCOME) from None
        refusal = self._refusal(call, need, policy)
        is_no_user = refusal == errors.PERMISSION_DENIED_ERROR and need is not Need.ROOT
        if (is_no_user or refusal == errors.INVALID_AUTH_TOKEN) and self._node.quorum.is_lost:
            refusal = errors.NO_LEADER  # other members may know the user, or have issued or renewed the token
        if refusal is not None:
            raise Status(*refusal, outcome=errors.NOT_DONE_OUTCOME)
        # The policy may have changed during the read, and `_applied` did not know this call yet.
        if _generation(self._node.policy) <= _generation(policy):
            return policy
        return await self._admit(call, need, asks_others=False)

    def _refusal(self, call: Call, need: Need, policy: Policy) -> errors.Error | None:
        """Set `call.user`, and return why the policy does not admit the call."""
        user = self._user_of(policy, call)
        if user is None:
            return errors.INVALID_AUTH_TOKEN
        call.user = user
        if not policy.enabled or need is Need.KEYS:
            return None
        if not user:
            return errors.USER_EMPTY
        # A certificate may name somebody who is no user.
        is_permitted = policy.is_root(user) if need is Need.ROOT else policy.name_of(user) in policy.users
        return None if is_permitted else errors.PERMISSION_DENIED_ERROR

    def _applied(self, entry: Entry, applied: Applied) -> None:
        policy, before = applied.policy, self._policy
        if (expires_s := expiry_s(applied.cluster_time_ms)) > self._expiry_s:
            self._expiry_s = expires_s
            if before.enabled:
                for call in self._lasting:
                    self._user_of(before, call)  # an open stream is a use of its token
        if policy is not None and policy is not before:
            self._policy = policy
            if _generation(policy) != _generation(before):
                self._node.announce()  # proxies go by it
                self._recheck_streams(was_enabled=before.enabled)

    def _recheck_streams(self, *, was_enabled: bool) -> None:
        """End streams whose users may not have them any more, and have the others look at their watches."""
        policy = self._policy
        for call, need in list(self._lasting.items()):
            present = self._user_of(policy, call) if policy.enabled else call.user
            is_nobody = policy.enabled and not present and (not was_enabled or need is not Need.KEYS)
            if present != call.user or is_nobody:
                # Clients retry the call, and are told then if they have to sign in.
                call.fail(Status(*errors.USERS_CHANGED))
            elif call.rights_changed is not None:
                call.rights_changed()

    def _user_of(self, policy: Policy, call: Call) -> str | None:
        """Return the user, as `Policy` takes it: nothing if the caller names none, None if its token is not
        known to be valid."""
        token = token_in(call.metadata)
        if not token:
            name = "" if call.identity is None else call.identity.user
            # Also while authentication is off here: it may have been enabled a moment ago.
            return policy.certified(name) if policy.enabled or name in policy.users else ""
        if not policy.enabled:
            known = self._tokens.get(token)
            # The token may be newer than this node's policy, unless it was seen while authentication was off.
            is_void = (
                not policy.users or len(token) > TOKEN_CACHED_BYTES or (known is not None and not known.user)
            )
            return "" if is_void else None
        known = self._verified(policy, token)
        if known is None:
            return None
        if known.expires_s < self._expiry_s:
            if known.expires_s * 1000 <= self._node.tables.cluster_time_ms and call not in self._lasting:
                return None
            known.expires_s = self._expiry_s
            self._renewals.add(token)
        return known.user

    def _verified(self, policy: Policy, token: str) -> _Token | None:
        """Return a token unless it is forged or revoked; it may have expired."""
        known = self._tokens.get(token)
        if known is not None and known.user:
            # With thousands of streams, verifying each token after each change would stall the node.
            is_unrevoked = known.key == policy.token_key and policy.name_of(known.user) is not None
            if is_unrevoked:
                return known
        found = verified(policy, token)
        if found is None:
            return None
        name, expires_s = found
        return self._cache(token, _Token(policy.token_key, policy.signed_in(name), expires_s))

    def _cache(self, token: str, known: _Token) -> _Token:
        if len(self._tokens) >= config.TOKENS_CACHED:
            del self._tokens[next(iter(self._tokens))]
        self._tokens[token] = known
        return known
