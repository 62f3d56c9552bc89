"""Leader-side evaluation: the leader computes the effects of commands before it proposes them.

Only the leader writes, so it knows the state after its last entry even before that entry is committed. It
evaluates new commands against that state and logs their *write set* instead of the commands, as CockroachDB's
proposer-evaluated KV does. Replies go out as soon as a majority has the entry, and followers only write rows:

    command -> evaluate -> write set -> log -> commit -> reply      small commands that succeed
    command ---------------------------> log -> commit -> apply: evaluate -> reply      everything else

A *small* command writes single keys, and reads at most short ranges. All other commands (range deletions,
leases, compactions), and any command that is refused, are *deferred* to apply time.

Invariants:
- `revision` is None whenever the state after the last proposed entry is unknown: until the no-op of the term
  is applied, and while a deferred command that may change keys is unapplied. Nothing is evaluated then.
- A command is evaluated only if its session is known to exist and its number is known to be new. So a retry
  is never evaluated.
- On stepping down everything is forgotten, because the leader's entries may be overwritten.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftd.kv.applied import Applied
from raftd.kv.apply import BUGS
from raftd.kv.auth.authorization import Authorizer
from raftd.kv.auth.policy import Policy
from raftd.kv.evaluate.on_leader import evaluate_group
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.limits import Limits
from raftd.kv.schema.log_entry import Group, Kind
from raftd.kv.schema.write_batch import revisions_of
from raftd.kv.schema.write_set import WriteSet
from raftd.kv.sessions import are_new
from raftd.shared.errors import Status

_KINDS_THAT_KEEP_KEYS: Final = frozenset(
    {
        Kind.LEASE_GRANT,
        Kind.LEASE_CHECKPOINT,
        Kind.COMPACT,
        Kind.COMPACT_STEP,
        Kind.ENABLE_PRUNING,
        Kind.REGISTER,
        Kind.CLOSE,
        Kind.RENEW_TOKENS,
    }
)


class _KnownSession(NamedTuple):
    """A session that existed at the cluster time `used_ms`, and the highest sequence number that it has
    used."""

    highest: int
    used_ms: int
    user: str


class Evaluator:
    """Tracks the state after the leader's last entry: the revision, and the recently active sessions.

    For each group that it is about to propose, in order, the caller calls `claim_numbers` and, if that
    succeeds, `evaluate`. It reports deferred groups to `on_proposed` once they are in the log, and every
    entry to `on_applied`.
    """

    def __init__(self, limits: Limits, keys: ProposedState, policy: Policy | None = None) -> None:
        self.revision: int | None = None
        self._proposed_state = keys
        self.policy = policy or Policy()
        """The policy after the last applied entry. A change of the policy must be applied before anything
        else is evaluated."""
        self.bugs: list[str] = []
        """Tracebacks of commands that were deferred because evaluating them hit a bug."""
        self._limits = limits
        self._is_leader = False
        self._deferred_index = 0
        """The last entry that must be applied before the state is known."""
        self._sessions: dict[int, _KnownSession] = {}
        """The known sessions, least recently used first."""
        self._sessions_in_log: dict[int, int] = {}
        """Sessions whose state will be known once an entry is applied, with the index of that entry."""
        self._session_count_max = 0
        """An upper bound on the number of sessions, including those being registered."""
        self._registered_index = 0
        """The last entry that registers a session."""
        self._evicting_index = 0
        """The last entry that may evict a session in order to register another."""

    def on_step_down(self) -> None:
        """Forget all state: the node has lost leadership or changed its term, so its entries may be lost."""
        self._is_leader = False
        self._session_count_max = self._limits.max_sessions  # other leaders may register any number
        # Keep the index: the node may already have proposed a deferred command in its new term.
        self._reset(self._deferred_index)

    def on_elected(self) -> None:
        """Start evaluating: the no-op of this term has been applied, and with it all earlier leaders'
        entries."""
        self._is_leader = True

    def forget_last(self, index: int) -> None:
        """Discard what was evaluated, because it could not be proposed or is inconsistent with the tables.
        Evaluation resumes when the entry at `index` has been applied."""
        self._reset(max(index, self._deferred_index))

    def _reset(self, deferred_index: int) -> None:
        self.revision = None
        self._deferred_index = deferred_index
        self._sessions.clear()
        self._sessions_in_log.clear()
        self._proposed_state.clear()

    # Events of the log.

    def on_proposed(self, index: int, groups: Iterable[Group]) -> None:
        """Record an entry with deferred groups."""
        for group in groups:
            if Kind.REGISTER in group.kinds:
                self._registered_index = index
                self._session_count_max += len(group.kinds)
                if self._session_count_max > self._limits.max_sessions:
                    self._sessions.clear()
                    self._evicting_index = index
            elif group.session and group.session not in self._sessions:
                self._sessions_in_log[group.session] = index
            if not has_no_key_changes(group):
                self.revision = None
                self._deferred_index = index

    def on_applied(self, index: int, applied: Applied) -> None:
        """Record the effects of an applied entry."""
        self.policy = applied.policy or self.policy
        if not self._is_leader:
            return
        self._proposed_state.on_applied(applied.revision)
        if index >= self._registered_index:
            self._session_count_max = applied.session_count
        if self.revision is None and index >= self._deferred_index:
            self.revision = applied.revision
        self._forget_expired(applied.cluster_time_ms)

    def _forget_expired(self, cluster_time_ms: int) -> None:
        expired_ids = []
        for session_id, session in self._sessions.items():
            if cluster_time_ms - session.used_ms < self._limits.session_idle_ms:
                break
            expired_ids.append(session_id)
        for session_id in expired_ids:
            del self._sessions[session_id]

    def learn_sessions(
        self,
        index: int,
        cluster_time_ms: int,
        groups: Iterable[Group],
        users: Iterable[str],
        highest: Iterable[int],
    ) -> None:
        """Record the state of the sessions of applied deferred groups. `highest` is
        `Applied.highest_numbers`."""
        # If a session has several groups in the entry, the last one counts.
        last_by_session = {
            group.session: (user, number) for group, user, number in zip(groups, users, highest, strict=True)
        }
        for session, (user, number) in last_by_session.items():
            if self._sessions_in_log.get(session) == index:
                del self._sessions_in_log[session]
                if number >= 0 and index > self._evicting_index:
                    self._sessions[session] = _KnownSession(
                        number, cluster_time_ms, self.policy.owner_of(user)
                    )

    # Groups that are about to be proposed.

    def begin_turn(self) -> None:
        """Renew the budget for lookups, which keeps many small commands from holding up the event loop."""
        self._proposed_state.begin_turn()

    @property
    def has_capacity(self) -> bool:
        """False if further groups should wait for the next turn."""
        return self._proposed_state.has_capacity

    def claim_numbers(self, cluster_time_ms: int, group: Group, user: str = "") -> bool:
        """Record a group's sequence numbers as used and return True, if its session certainly exists and none
        of its commands is a retry.

        A write set is applied unconditionally, so deduplication has to happen here, without the stored
        results. If there is any doubt, the session is forgotten: this group and the session's later groups
        are deferred, and are checked against the real session table at apply time. `learn_sessions` then
        makes the session known again.
        """
        if not group.session:
            return True
        session = self._sessions.pop(group.session, None)
        if (
            session is None
            or not group.sequences
            or Kind.CLOSE in group.kinds
            or session.user != self.policy.owner_of(user)
        ):
            return False
        limits = self._limits
        # Another group may already have acknowledged more results. The session's real window then reaches
        # further than is assumed here, which is safe.
        highest = max(session.highest, group.first_outstanding - 1)
        may_have_expired = (
            cluster_time_ms - session.used_ms >= limits.session_idle_ms - limits.session_touch_ms
        )
        if may_have_expired or not are_new(group.sequences, group.first_outstanding, highest, limits):
            return False
        self._sessions[group.session] = _KnownSession(
            max(group.sequences), cluster_time_ms, self.policy.owner_of(user)
        )
        return True

    def evaluate(self, group: Group, user: str = "") -> WriteSet | None:
        """Evaluate as many leading commands of a group as possible, and return their write set; None if all
        are deferred."""
        if self.revision is None or not group.sequences:
            return None
        if self.policy.enabled and not self._is_permitted(group, user):
            return None
        write_set = evaluate_group(group, self._proposed_state, self.revision, self.bugs)
        if write_set is not None:
            self.revision += revisions_of(write_set)
        return write_set

    def _is_permitted(self, group: Group, user: str) -> bool:
        """Return True if the user is certainly authorized for the whole group."""
        authorizer = Authorizer(self.policy, user, None, self._proposed_state.is_lease_within)
        try:
            for command in zip(group.kinds, group.keys, group.requests, strict=True):
                authorizer.check_command(*command)
        except (Status, *BUGS):  # the error is produced at apply time
            return False
        finally:
            self._proposed_state.end_lookups()
        return True


def has_no_key_changes(group: Group) -> bool:
    """Return True if no command of the group can change a key or the revision."""
    return _KINDS_THAT_KEEP_KEYS.issuperset(group.kinds)
