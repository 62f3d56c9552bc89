"""Says which user a call is for, and if that user may call the method at all.

A call brings a token, or comes from the holder of a certificate whose common name is a user's. Rights to keys
are checked where the keys are read and written (`raftd.kv.rights`). Without authentication everybody may call
everything, as far as certificates allow it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

import trio

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.command import Applied
from raftd.kv.policy import Policy, owner_of
from raftd.kv.transaction import Reader
from raftd.node.node import Node
from raftd.node.reads import Read, answered
from raftd.services.tokens import TOKEN_S, user_of
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.front.watch_rules import METHOD as WATCH_METHOD
from raftd.shared.front.watch_rules import refuse_watches
from raftd.shared.limits import REQUEST_TIMEOUT_S
from raftd.shared.token_names import token_in
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service

TOKENS_REMEMBERED: Final = 16_384
CHANGED_TEXT: Final = "raftd: users or roles have changed: make the call again"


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
    **_rows("raftd.streams.Streams", Need.NOTHING, "Port"),
    **_rows("grpc.health.v1.Health", Need.NOTHING, "Check", "List", "Watch"),
}
"""Every method of a client port. One that is missing here cannot be served."""


_DECIDE_THEMSELVES: Final = frozenset(
    {"/etcdserverpb.Auth/UserGet", "/etcdserverpb.Auth/RoleGet", "/etcdserverpb.Maintenance/Alarm"}
)
"""Some requests of these methods are root's alone."""


_WAITING: Final = frozenset({"/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"})
"""Unary methods that answer when their caller's turn comes."""


@dataclass(slots=True)
class _Known:
    """A token that was good under this policy, and last used at this cluster time."""

    policy: Policy
    user: str
    used_ms: int


class Callers:
    def __init__(self, node: Node, state_machine: StateMachine) -> None:
        self._node = node
        self._state_machine = state_machine
        self._policy = node.policy
        self._lasting: dict[Call, Need] = {}
        """Calls under way that may last, each with what its method needs."""
        self._known: dict[str, _Known] = {}
        """Tokens that were good."""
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
            policy = self._node.policy
            if asks_others and self._node.soft_state.leader is not None:
                policy = await self.present_policy(trio.current_time() + REQUEST_TIMEOUT_S)
            if policy.enabled:
                try:
                    call.user = await self._admitted(call, need, policy)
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

    async def present_policy(self, deadline: float) -> Policy:
        """Return users and roles after every change that was answered before. Raises Status."""
        policy = self._node.policy

        def look(reader: Reader) -> bytes:
            nonlocal policy
            policy = self._state_machine.policy(reader)
            return b""

        await answered(self._node.read, Read(look, internal=True, deadline=deadline))
        return policy

    async def _admitted(self, call: Call, need: Need, policy: Policy) -> str:
        """Return the user, as `Policy` takes it. Raises Status."""
        user = self._user_of(policy, call)
        if user is None:
            # Another member may have made the key, or the user, a moment ago.
            policy = await self.present_policy(trio.current_time() + REQUEST_TIMEOUT_S)
            user = self._user_of(policy, call)
        if user is None:
            raise Status(*errors.INVALID_AUTH_TOKEN, outcome=errors.NOT_DONE_OUTCOME)
        if policy.enabled and not user and need is not Need.KEYS:
            raise Status(*errors.USER_EMPTY, outcome=errors.NOT_DONE_OUTCOME)
        # A certificate may name somebody who is no user.
        is_unknown = need is Need.USER and owner_of(user) not in policy.users
        if policy.enabled and (is_unknown or (need is Need.ROOT and not policy.is_root(user))):
            raise Status(*errors.PERMISSION_DENIED_ERROR, outcome=errors.NOT_DONE_OUTCOME)
        return user

    def _applied(self, entry: Entry, applied: Applied) -> None:
        """End streams whose users may not have them any more, and have the others look at their watches."""
        if applied.policy is None or applied.policy is self._policy:
            return
        self._node.announce()  # proxies go by it
        is_new = not self._policy.enabled
        self._policy = applied.policy
        for call, need in list(self._lasting.items()):
            present = self._user_of(self._policy, call) if self._policy.enabled else call.user
            is_nobody = self._policy.enabled and not present and (is_new or need is not Need.KEYS)
            if present != call.user or is_nobody:
                # Clients begin the call again, and are told then if they have to sign in.
                call.fail(Status(errors.UNAVAILABLE, CHANGED_TEXT))
            elif call.rights_changed is not None:
                call.rights_changed()

    def _user_of(self, policy: Policy, call: Call) -> str | None:
        """Return the user, as `Policy` takes it: nothing if the caller names none, None if its token is not
        good."""
        if not policy.enabled:
            return ""
        if not (token := token_in(call.metadata)):
            return "" if call.identity is None else call.identity.user
        now_ms = self._node.tables.cluster_time_ms
        # Many clients sign in once: a token lasts as long as it is used.
        known = self._known.get(token)
        is_in_use = known is not None and now_ms - known.used_ms < TOKEN_S * 1000
        if known is not None and is_in_use and known.policy is policy:
            known.used_ms = now_ms
            return known.user
        name = user_of(policy, token, 0 if is_in_use or call in self._lasting else now_ms)
        if name is None:
            return None
        if len(self._known) >= TOKENS_REMEMBERED:
            self._known.clear()
        known = self._known[token] = _Known(policy, policy.signed_in(name), now_ms)
        return known.user
