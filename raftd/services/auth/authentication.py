"""Authenticates each call, and checks that its user may call the method.

A call carries a token, or a client certificate whose common name is a user name. Permissions on keys are
checked where the keys are read and written (`raftd.kv.auth.authorization`). With authentication disabled,
only certificate roles restrict what may be called.

After a crash, this is also where calls wait for the replay of the log, since that may change the users.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any, Final

from raftd.core.messages import Entry
from raftd.kv import StateMachine
from raftd.kv.applied import Applied
from raftd.kv.auth.policy import POLICY_VERSION, Policy
from raftd.kv.auth.token_renewals import renewed_until_s
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Read
from raftd.services.auth.token_renewals import TokenRenewals
from raftd.services.auth.tokens import verified
from raftd.services.replay_wait import until_replayed
from raftd.services.unary import Unary
from raftd.serving.admission.admission import client_of, identify_again
from raftd.serving.frontend.watch_rules import METHOD as WATCH_METHOD
from raftd.serving.frontend.watch_rules import refuse_watches
from raftd.serving.token_format import token_in
from raftd.shared import errors
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS
from raftd.shared.outcomes import Outcome
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import Contained
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method

TOKEN_CACHED_BYTES: Final = 1024
TOKENS_CACHED: Final = OPERATIONS


class Need(Enum):
    """What a method requires of its caller while authentication is enabled."""

    NOTHING = "nothing"
    KEYS = "permissions for the keys it names"
    """The method may be called without a user, but each request is then refused."""
    USER = "a user"
    """Any further checks are up to the handler."""
    ROOT = "root"


def _needs_of(service: str, need: Need, *methods: str) -> dict[str, Need]:
    return {f"/{service}/{method}": need for method in methods}


NEEDS: Final[Mapping[str, Need]] = {
    **_needs_of("etcdserverpb.KV", Need.USER, "Range", "RangeStream", "Put", "DeleteRange", "Txn"),
    **_needs_of("etcdserverpb.KV", Need.ROOT, "Compact"),
    **_needs_of("etcdserverpb.Watch", Need.USER, "Watch"),
    **_needs_of(
        "etcdserverpb.Lease",
        Need.USER,
        *("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"),
    ),
    **_needs_of("v3lockpb.Lock", Need.USER, "Lock", "Unlock"),
    **_needs_of("v3electionpb.Election", Need.USER, "Campaign", "Proclaim", "Leader", "Observe", "Resign"),
    **_needs_of("raftd.session.Session", Need.KEYS, "Stream"),
    **_needs_of("etcdserverpb.Cluster", Need.USER, "MemberList"),
    **_needs_of(
        "etcdserverpb.Cluster", Need.ROOT, "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"
    ),
    **_needs_of("etcdserverpb.Maintenance", Need.USER, "Status", "Alarm"),
    **_needs_of(
        "etcdserverpb.Maintenance",
        Need.ROOT,
        *("Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"),
    ),
    **_needs_of("etcdserverpb.Auth", Need.NOTHING, "Authenticate"),
    # Users may query themselves and their own roles; the handlers check this.
    **_needs_of("etcdserverpb.Auth", Need.USER, "UserGet", "RoleGet"),
    **_needs_of(
        "etcdserverpb.Auth",
        Need.ROOT,
        *("AuthEnable", "AuthDisable", "AuthStatus"),
        *("UserAdd", "UserList", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole"),
        *("RoleAdd", "RoleList", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission"),
    ),
    **_needs_of("raftd.usage.Usage", Need.ROOT, "Top", "ReportBackupAge", "FinishCompaction"),
    **_needs_of("raftd.usage.Usage", Need.USER, "Sizes"),
    **_needs_of("raftd.usage.Usage", Need.NOTHING, "Report"),  # a proxy is no user
    # These reveal the leader and the node's health, but no keys.
    **_needs_of("raftd.table.LeaderTable", Need.NOTHING, "Watch", "Counters", "Report"),
    **_needs_of("grpc.health.v1.Health", Need.NOTHING, "Check", "List", "Watch"),
    **_needs_of("grpc.reflection.v1.ServerReflection", Need.NOTHING, "ServerReflectionInfo"),
    **_needs_of("grpc.reflection.v1alpha.ServerReflection", Need.NOTHING, "ServerReflectionInfo"),
}
"""The requirement for every method of the client port. A method that is missing here cannot be served."""


_PARTLY_ROOT_ONLY: Final = frozenset(
    {"/etcdserverpb.Auth/UserGet", "/etcdserverpb.Auth/RoleGet", "/etcdserverpb.Maintenance/Alarm"}
)
"""Methods whose handlers restrict some requests to root."""
_SESSION_STREAM: Final = "/raftd.session.Session/Stream"
_NEED_ONLY_POLICY: Final = frozenset({_SESSION_STREAM, "/etcdserverpb.Lease/LeaseKeepAlive"})
"""These methods may begin before the log replay has ended, because the leader answers them. A session stream
delays its reads by itself."""


@dataclass(frozen=True, slots=True)
class _Rule:
    """How the calls of one method are checked before `start`. With `linearizable`, the check uses the
    cluster's latest policy instead of this node's, because nothing checks their action again later."""

    need: Need
    linearizable: bool
    start: Start


@dataclass(slots=True)
class _Token:
    """A token verified with `key`. `expires_s` is in cluster time, and includes the renewals that this node
    has requested. `user` is empty if the token was seen while authentication was certainly disabled."""

    key: bytes
    user: str
    expires_s: int


def _generation(policy: Policy) -> tuple[int, bool]:
    """Return a sort key for policies. As in etcd, enabling authentication does not increment the revision."""
    return policy.revision, policy.enabled


class Authenticator:
    def __init__(
        self,
        node: Node,
        state_machine: StateMachine,
        unary: Unary,
        renewals: TokenRenewals,
        policy_changed: Callable[[], None],
    ) -> None:
        self._node = node
        self._state_machine = state_machine
        self._unary = unary
        self._renewals = renewals
        self._last_handled_policy = node.policy
        self._lifetime = renewals.lifetime
        self._expiry_s = renewals.expiry_s()
        """The expiry time for a token that is used now."""
        self._long_calls: dict[Call, Need] = {}
        """The open streams and other long-running calls, each with its method's requirement."""
        self._tokens: dict[str, _Token] = {}
        self._policy_changed = policy_changed
        node.follow(self._on_applied)

    def guarded(self, method: Method, start: Start) -> Start:
        """Return an implementation that runs `start` only for permitted callers, with the user in
        `call.user`."""
        need = NEEDS[method.path]
        linearizable = need is Need.ROOT or method.path in _PARTLY_ROOT_ONLY
        rule = _Rule(need, linearizable, start)
        return start if need is Need.NOTHING else partial(self._check, rule)

    def user_name(self, call: Call) -> str | None:
        """See `raftd.serving.usage.registry.Clients.user_of`."""
        policy = self._node.policy
        if token := token_in(call.metadata):
            token_state = self._verified_token(policy, token) if policy.enabled else None
            if token_state is not None:
                return policy.name_of(token_state.user)
            return None if policy.users else ""
        name = "" if call.identity is None else call.identity.user
        return name if policy.enabled and name in policy.users else ""

    def _check(self, rule: _Rule, request: Any, call: Call) -> None:
        """This node's policy may lag behind a change that the caller has seen, so a refusal is always
        confirmed with the latest policy."""
        node = self._node
        is_current = not (node.replay.is_pending or (rule.linearizable and node.has_leader))
        if is_current and self._refusal(call, rule.need, node.policy) is None:
            self._start_call(rule, request, call, node.policy)
        else:
            call.spawn(
                partial(self._confirm, rule, call), partial(self._start_confirmed_call, rule, request, call)
            )

    async def _confirm(self, rule: _Rule, call: Call) -> Policy:
        try:
            return await self._admit(call, rule.need, linearizable=rule.linearizable)
        except Status as refused:
            if call.method.path != WATCH_METHOD:
                raise
            await refuse_watches(call, refused)

    def _start_confirmed_call(self, rule: _Rule, request: Any, call: Call, policy: Policy) -> None:
        if call.user and not client_of(call).user:  # this node's policy was behind
            identify_again(call)
        self._start_call(rule, request, call, policy)

    def _start_call(self, rule: _Rule, request: Any, call: Call, policy: Policy) -> None:
        if rule.linearizable:
            call.is_root = not policy.enabled or policy.is_root(call.user)
        if call.method.is_long:
            self._long_calls[call] = rule.need
            call.at_end(partial(self._long_calls.__delitem__, call))
        rule.start(request, call)

    async def latest_policy(self, deadline: float, token: str = "") -> Policy:
        """Return the policy including all acknowledged changes or, without a quorum, this node's. Also loads
        the latest renewal of `token`. Raises Status."""
        read_results: list[tuple[Policy, int]] = []

        def load(reader: Reader, budget: Budget) -> bytes:
            read_results.append(
                (self._state_machine.policy(reader), renewed_until_s(reader, token) if token else 0)
            )
            return b""

        await until_replayed(self._node, self._unary.deadline(deadline))
        await self._unary.read_latest(Read(load, internal=True), deadline)
        policy, renewed_s = read_results[-1]
        if not policy.enabled:
            if 0 < len(token) <= TOKEN_CACHED_BYTES:
                self._cache(token, _Token(key=b"", user="", expires_s=0))
        elif (token_state := self._verified_token(policy, token)) is not None:
            token_state.expires_s = max(
                token_state.expires_s, self._renewals.renewed_until_s(token, renewed_s)
            )
        return policy

    async def _until_replayed(self, call: Call) -> None:
        """Wait for as much of the replay as the call needs. Raises Status."""
        path = call.method.path
        deadline = self._unary.deadline(call.deadline)
        if path == _SESSION_STREAM or (
            call.method.is_stream and call.metadata.get(HAS_OTHER_ENDPOINTS) == "true"
        ):
            deadline = min(deadline, current_time() + ATTEMPT_S)  # the client then tries the others
        await until_replayed(self._node, deadline, only_policy=path in _NEED_ONLY_POLICY)

    async def _admit(self, call: Call, need: Need, *, linearizable: bool) -> Policy:
        """Set `call.user`, and return the policy that admits the call. Raises Status."""
        await self._until_replayed(call)
        policy = self._node.policy
        if not (linearizable and self._node.has_leader) and self._refusal(call, need, policy) is None:
            return policy
        try:
            policy = await self.latest_policy(call.deadline, token_in(call.metadata))
        except Status as failed:
            raise failed.with_outcome(Outcome.NOT_DONE) from None
        refusal = self._refusal(call, need, policy)
        is_no_user = refusal == errors.PERMISSION_DENIED_ERROR and need is not Need.ROOT
        if (is_no_user or refusal == errors.INVALID_AUTH_TOKEN) and self._node.quorum.is_lost:
            refusal = errors.NO_LEADER  # other members may know the user or the token
        if refusal is not None:
            raise refusal.not_done()
        # The policy may have changed during the read, before `_on_applied` could know of this call.
        if _generation(self._node.policy) <= _generation(policy):
            return policy
        return await self._admit(call, need, linearizable=False)

    def _refusal(self, call: Call, need: Need, policy: Policy) -> errors.Error | None:
        """Set `call.user`, and return the error if the policy does not admit the call."""
        user = self._user_of(policy, call)
        if user is None:
            return errors.INVALID_AUTH_TOKEN
        call.user = user
        if not policy.enabled or need is Need.KEYS:
            return None
        if not user:
            return errors.USER_EMPTY
        # A certificate's name need not be a user.
        is_permitted = policy.is_root(user) if need is Need.ROOT else policy.name_of(user) in policy.users
        return None if is_permitted else errors.PERMISSION_DENIED_ERROR

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        policy = applied.policy
        previous_policy = self._last_handled_policy
        if (expires_s := self._lifetime.expiry_s(applied.cluster_time_ms)) > self._expiry_s:
            self._expiry_s = expires_s
            if previous_policy.enabled:
                with Contained("callback", function="renewing the tokens of streams"):
                    for call in self._long_calls:
                        self._user_of(previous_policy, call)  # an open stream keeps its token alive
        if policy is not None and policy is not previous_policy:
            if _generation(policy) != _generation(previous_policy):
                self._policy_changed()
                self._node.announce()  # proxies depend on it
                self._recheck_streams(was_enabled=previous_policy.enabled)
            self._last_handled_policy = (
                policy  # last, so that a second attempt after an error repeats all of this
            )

    def _recheck_streams(self, *, was_enabled: bool) -> None:
        """End the streams whose user is no longer valid, and make the others recheck their watches."""
        for call, need in list(self._long_calls.items()):
            try:
                self._recheck(call, need, was_enabled)
            except Exception as error:  # a stream that cannot be checked must not stay open
                call.fail(error)

    def _recheck(self, call: Call, need: Need, was_enabled: bool) -> None:
        policy = self._node.policy
        current_user = self._user_of(policy, call) if policy.enabled else call.user
        is_anonymous = policy.enabled and not current_user and (not was_enabled or need is not Need.KEYS)
        if current_user != call.user or is_anonymous:
            # Clients retry the call, and then learn whether they must authenticate.
            call.fail(errors.USERS_CHANGED.status())
        elif call.permissions_changed is not None:
            call.permissions_changed()

    def _user_of(self, policy: Policy, call: Call) -> str | None:
        """Return the user in the form that `Policy` expects: empty for an anonymous caller, None if the token
        is not known to be valid."""
        token = token_in(call.metadata)
        if not token:
            name = "" if call.identity is None else call.identity.user
            # This applies even if authentication is disabled on this node, because the cluster may just have
            # enabled it.
            return policy.certified(name) if policy.enabled or name in policy.users else ""
        if not policy.enabled:
            token_state = self._tokens.get(token)
            # The token may be newer than this node's policy, unless it was seen with authentication disabled.
            is_ignored = (
                not policy.users
                or len(token) > TOKEN_CACHED_BYTES
                or (token_state is not None and not token_state.user)
            )
            return "" if is_ignored else None
        token_state = self._verified_token(policy, token)
        if token_state is None:
            return None
        if token_state.expires_s < self._expiry_s:
            has_expired = token_state.expires_s * 1000 <= self._node.tables.cluster_time_ms
            if has_expired and call not in self._long_calls:
                return None
            token_state.expires_s = self._expiry_s
            self._renewals.add(token)
        return token_state.user

    def _verified_token(self, policy: Policy, token: str) -> _Token | None:
        """Verify a token; None if it is forged or revoked. Expiry is not checked."""
        token_state = self._tokens.get(token)
        if token_state is not None and token_state.user:
            # With thousands of streams, reverifying every token after each change would stall the node.
            is_unrevoked = (
                token_state.key == policy.token_key and policy.name_of(token_state.user) is not None
            )
            if is_unrevoked:
                return token_state
        claims = verified(policy, token)
        if claims is None:
            return None
        name, expires_s = claims
        if self._lifetime.is_short:  # the token may come from a member with a longer lifetime
            expires_s = min(expires_s, self._expiry_s)
        user = policy.signed_in(name, with_token_key=policy.version >= POLICY_VERSION)
        return self._cache(token, _Token(policy.token_key, user, expires_s))

    def _cache(self, token: str, token_state: _Token) -> _Token:
        if len(self._tokens) >= TOKENS_CACHED:
            del self._tokens[next(iter(self._tokens))]
        self._tokens[token] = token_state
        return token_state
