"""The leader decides commands before it proposes them.

While a node leads, nobody else can write. So it knows the state after its last entry before that is
committed, and what the next commands will come to: their results are ready when a majority has the entry, and
the log carries the outcome in place of the commands (`raftd.kv.schema.write_set`).

Decided are commands that write and read single keys, and succeed (`raftd.kv.evaluate.on_leader`). All others
(ranges, leases, compactions, refusals) are executed when they are applied, by `raftd.kv.apply`. Until then
the state is not known, unless they change no key, and the commands behind them are executed, too.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftd.kv.apply import BUGS
from raftd.kv.auth.authorization import Authorizer
from raftd.kv.auth.policy import Policy
from raftd.kv.evaluate.leader_cache import LeaderCache
from raftd.kv.evaluate.on_leader import evaluate_group
from raftd.kv.limits import Limits
from raftd.kv.schema.log_entry import Applied, Group, Kind
from raftd.kv.schema.write_set import WriteSet
from raftd.kv.sessions import are_new
from raftd.shared.errors import Status

_KEEP_KEYS: Final = frozenset(
    {Kind.LEASE_GRANT, Kind.COMPACT, Kind.COMPACT_STEP, Kind.REGISTER, Kind.CLOSE, Kind.RENEW_TOKENS}
)


class _Session(NamedTuple):
    """`highest` is the last number that the session has used; at `used_ms`, in cluster time, the session
    existed."""

    highest: int
    used_ms: int
    user: str


class Evaluator:
    """Knows the store's `revision` after all entries of this leader, None while it does not, and the sessions
    that have written lately.

    For each group that the caller is going to propose, in order, it asks `uses_new_numbers`, and then perhaps
    `decide`. Groups that are to be executed all the same go to `proposed` once they are in the log. All
    entries go to `applied`.
    """

    def __init__(self, limits: Limits, latest: LeaderCache, policy: Policy | None = None) -> None:
        self.revision: int | None = None
        self.latest = latest
        self.policy = policy or Policy()
        """That of the last entry that was applied. A change of it has to be applied before anything else is
        decided."""
        self.bugs: list[str] = []
        """Tracebacks of commands that are executed because of a mistake in deciding them."""
        self._limits = limits
        self._is_in_office = False
        self._executed_index = 0
        """The last entry that must be applied before the state is known."""
        self._sessions: dict[int, _Session] = {}
        self._sessions_in_log: dict[int, int] = {}
        """Sessions of which only an entry in the log will tell what they have used, and its index."""
        self._session_count_max = 0
        """There are no more sessions than that, with those that are being registered."""
        self._registered_index = 0
        """The last entry that registers a session."""
        self._evicting_index = 0
        """The last one that may end another session for that."""

    def on_step_down(self) -> None:
        """The node leads no longer, or in another term: its entries may be lost."""
        self._is_in_office = False
        self._session_count_max = self._limits.max_sessions  # nobody knows how many others register
        # What the node has proposed in its new term, before it calls this, counts.
        self._begin_anew(self._executed_index)

    def on_elected(self, index: int) -> None:
        """The no-op of the node's term is being applied, the entry at `index`, and with it all that other
        leaders have written."""
        self._is_in_office = True
        self.latest.forget(index)

    @property
    def awaited_index(self) -> int:
        """The entry that must be committed to the tables before all can be decided that could be; 0 if there
        is none."""
        return self.latest.awaited_index if self._is_in_office else 0

    def forget_last(self, index: int) -> None:
        """Take back what was decided since the entry at `index`."""
        self._begin_anew(max(index, self._executed_index))
        self.latest.forget(index)

    def _begin_anew(self, executed_index: int) -> None:
        self.revision, self._executed_index = None, executed_index
        self._sessions.clear()
        self._sessions_in_log.clear()

    # The log.

    def proposed(self, index: int, groups: Iterable[Group]) -> None:
        """Note an entry with groups that will be executed."""
        for group in groups:
            if Kind.REGISTER in group.kinds:
                self._registered_index = index
                self._session_count_max += len(group.kinds)
                if self._session_count_max > self._limits.max_sessions:
                    self._sessions.clear()
                    self._evicting_index = index
            elif group.session and group.session not in self._sessions:
                self._sessions_in_log[group.session] = index
            if not keeps_keys(group):
                self.revision, self._executed_index = None, index

    def applied(self, index: int, applied: Applied, *, are_keys_known: bool) -> None:
        """Take what an entry came to. `are_keys_known`: only what was decided here has changed keys."""
        self.policy = applied.policy or self.policy
        if not self._is_in_office:
            return
        self.latest.learn_leases(index, applied.lease_changes)
        if index >= self._registered_index:
            self._session_count_max = applied.session_count
        if not are_keys_known:
            self.latest.learn(index, applied.revision, applied.new_versions)
        if self.revision is None and index >= self._executed_index:
            self.revision = applied.revision

    def learn_sessions(
        self,
        index: int,
        cluster_time_ms: int,
        groups: Iterable[Group],
        users: Iterable[str],
        highest: Iterable[int],
    ) -> None:
        """Take what executed groups have told of their sessions; `highest` is that of `Applied`."""
        # A session may have several groups in the entry: then the last one tells.
        for session, (user, number) in {
            group.session: (user, number) for group, user, number in zip(groups, users, highest, strict=True)
        }.items():
            if self._sessions_in_log.get(session) == index:
                del self._sessions_in_log[session]
                if number >= 0 and index > self._evicting_index:
                    self._sessions[session] = _Session(number, cluster_time_ms, self.policy.owner_of(user))

    # Groups that are about to be proposed.

    def uses_new_numbers(self, cluster_time_ms: int, group: Group, user: str = "") -> bool:
        """True if all commands of the group will surely be executed, none of them again."""
        if not group.session:
            return True
        known = self._sessions.pop(group.session, None)
        if (
            known is None
            or not group.sequences
            or Kind.CLOSE in group.kinds
            or known.user != self.policy.owner_of(user)
        ):
            return False
        limits = self._limits
        # Another group may have acknowledged more already: then the window reaches further than assumed here.
        highest = max(known.highest, group.first_outstanding - 1)
        if cluster_time_ms - known.used_ms >= limits.session_idle_ms - limits.session_touch_ms or not are_new(
            group.sequences, group.first_outstanding, highest, limits
        ):
            return False
        self._sessions[group.session] = _Session(
            max(group.sequences), cluster_time_ms, self.policy.owner_of(user)
        )
        return True

    def decide(self, group: Group, user: str = "") -> WriteSet | None:
        """Return what the first commands of a group come to that uses new numbers. The others are to be
        executed; None: all of them."""
        if self.revision is None or not group.sequences:
            return None
        if self.policy.enabled and not self._permits(group, user):
            return None
        decided = evaluate_group(group, self.latest, self.revision, self.bugs)
        if decided is not None:
            self.revision += decided.revisions
        return decided

    def _permits(self, group: Group, user: str) -> bool:
        """True if the user surely may do all that the group asks for."""
        rights = Authorizer(self.policy, user, None)
        try:
            for command in zip(group.kinds, group.keys, group.requests, strict=True):
                rights.check_command(*command)
        except (Status, *BUGS):  # whoever executes it says what is wrong
            return False
        return True


def keeps_keys(group: Group) -> bool:
    """True if no command of the group changes a key or the revision."""
    return _KEEP_KEYS.issuperset(group.kinds)
