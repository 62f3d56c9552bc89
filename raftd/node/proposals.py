"""Commands on their way through the log: gathered into entries, and answered when the entries are committed
or applied.

One log entry carries all commands that have gathered since the last turn (group commit), up to a bound. A
command that is refused here is surely not done. A command that stands in the log is decided by the entry that
gets committed at its index: by its own entry, and then it has a result; or by another one, and then it never
happens, because two logs that agree at an index agree on all entries before it (§5.3). Most results are known
before the entry is proposed (`raftd.kv.evaluate.evaluator`) and given when it is committed, others when it is
applied. `raftd.node.node` alone calls this module, on the Trio thread.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.core.proposal import Overloaded, Proposed
from raftd.core.raft import Raft
from raftd.core.ready import Role
from raftd.kv.evaluate.evaluator import Evaluator, keeps_keys
from raftd.kv.schema.log_entry import (
    COMMAND_OVERHEAD_BYTES,
    Applied,
    Group,
    GroupResults,
    Result,
    WriteSet,
    encode_payload,
)
from raftd.kv.schema.write_set import one_by_one
from raftd.shared import errors
from raftd.shared.tasks.future import Future


class Refusal(Enum):
    """The reason why a command was surely not done."""

    NOT_LEADER = "not leader"
    OVERLOADED = "overloaded"
    OVERWRITTEN = "overwritten"


@dataclass(slots=True, eq=False)
class Submission:
    """A group of commands that end together: `done` gets all their results, in order, or one refusal for all
    of them.

    Several commands must fit into one entry (`config.MAX_ENTRY_…`). An entry is never larger than a single
    command has to be, or no link would carry it (hazard 90).
    """

    group: Group
    size_bytes: int
    done: Callable[[GroupResults | Refusal], None]
    user: str = ""
    """Who has sent the commands; empty if nobody has signed in."""


@dataclass(slots=True)
class _Executed:
    """A submission whose results come when its entry is applied; those of its first commands are known."""

    submission: Submission
    group: Group
    """The other commands."""
    known: GroupResults = ()

    def results(self, of_others: GroupResults) -> GroupResults:
        """Return the results of all its commands."""
        return [*one_by_one(self.known), *one_by_one(of_others)] if self.known else of_others


@dataclass(slots=True)
class _Proposed:
    """An entry that this node has proposed, until it is applied."""

    cluster_time_ms: int
    outcomes: list[WriteSet] = field(default_factory=list)
    commands: list[Group] = field(default_factory=list)
    """Those that led to `outcomes`."""
    users: list[str] = field(default_factory=list)
    """Those who have sent `commands`."""
    decided: list[Submission] = field(default_factory=list)
    """Submissions of which all commands are decided."""
    results: list[GroupResults] = field(default_factory=list)
    """Those of `decided`."""
    executed: list[_Executed] = field(default_factory=list)
    revision: int = 0
    """The store's revision after what is decided."""
    is_answered: bool = False
    """True if the results of `decided` have been given."""

    @property
    def submissions(self) -> list[Submission]:
        return self.decided + [executed.submission for executed in self.executed]


class Proposals:
    """Invariant: every submission is in exactly one of `waiting` and `_in_log` until its `done` is called,
    once, or it is withdrawn, or its result is dropped.

    `_in_log` holds, for each index, the terms in which this node has proposed an entry there. There may be
    several: the node may have lost its entry, led again, and proposed another one at the same index before
    either was decided.
    """

    def __init__(self, decisions: Evaluator, index: int, revision: int) -> None:
        """`index` is the last entry that was applied, `revision` the store's after it."""
        self._evaluator = decisions
        self.answered_index, self.answered_revision = index, revision
        """The last entry of which somebody may have a result, and the store's revision after it."""
        self._awaited_index = self._last_index = 0
        self.waiting: deque[Submission] = deque()
        """The submissions that `propose` will propose."""
        self._in_log: defaultdict[int, dict[int, _Proposed]] = defaultdict(dict)
        self._commands = 0
        self._bytes = 0
        self.refused = 0
        """Commands that were surely not done, since the start."""

    def __len__(self) -> int:
        """Return the number of commands that are not decided yet."""
        return self._commands

    def add(self, submission: Submission) -> None:
        """Take a submission for the next entry, or refuse it at once if too much is pending (hazard 95)."""
        count = len(submission.group.kinds)
        assert count == 1 or (
            count <= config.MAX_ENTRY_COMMANDS and submission.size_bytes <= config.MAX_ENTRY_BYTES
        ), f"{count} commands of {submission.size_bytes} bytes do not fit into an entry"
        if (
            self._commands + count > config.MAX_PENDING_COMMANDS
            or self._bytes + submission.size_bytes > config.MAX_PENDING_BYTES
        ):
            self.refused += count
            submission.done(Refusal.OVERLOADED)
            return
        self._commands += count
        self._bytes += submission.size_bytes
        self.waiting.append(submission)

    def withdraw(self, submission: Submission) -> bool:
        """Take back a submission whose caller's time is over (hazard 92). Return True if it was not proposed
        and never will be; then its `done` is not called. Return False if it stands in a log, or has ended."""
        if submission not in self.waiting:
            return False
        self.waiting.remove(submission)
        self._forget(submission)
        return True

    def propose(self, raft: Raft, cluster_time_ms: int, *, as_decided: bool) -> None:
        """Propose the commands that have gathered to Raft, in as few entries as the bounds allow. They stay
        here while Raft has too much under way. `as_decided`: all members know entries with decided groups."""
        while self.waiting:
            together = self._next_together()
            refusal = raft.refusal(sum(submission.size_bytes for submission in together))
            if refusal is not None:
                if isinstance(refusal, Overloaded) or raft.role is Role.LEADER:
                    return  # too much under way, or leadership is being handed over: both end soon
                for _ in together:
                    self.waiting.popleft()
                self._end(together, Refusal.NOT_LEADER)
                continue
            revision = self._evaluator.revision
            proposed = self._decide(together, cluster_time_ms)
            executed = [executed.group for executed in proposed.executed]
            users = [executed.submission.user for executed in proposed.executed]
            if as_decided and proposed.outcomes:
                payload = encode_payload(cluster_time_ms, executed, revision or 0, proposed.outcomes, users)
            else:
                users = proposed.users + users
                payload = encode_payload(cluster_time_ms, proposed.commands + executed, users=users)
            entry = raft.propose(payload)
            if not isinstance(entry, Proposed):  # it has grown by the replies
                if revision is not None:
                    self._evaluator.forget_last(self._last_index)
                return
            for _ in proposed.submissions:
                self.waiting.popleft()
            self._evaluator.proposed(entry.index, executed)
            self._last_index = entry.index
            self._in_log[entry.index][entry.term] = proposed

    def _decide(self, together: Sequence[Submission], cluster_time_ms: int) -> _Proposed:
        """Return what the next entry is to have: first what can be decided, then what is to be executed."""
        decisions = self._evaluator
        proposed = _Proposed(cluster_time_ms)
        size_bytes = 0
        is_known = decisions.revision is not None
        """False behind a command that nobody can decide and that changes keys."""
        for submission in together:
            group = submission.group
            if proposed.executed and is_known and not keeps_keys(group):
                break  # it can be decided, in another entry
            is_new = decisions.uses_new_numbers(cluster_time_ms, group, submission.user)
            first_revision = (decisions.revision or 0) + 1
            outcome = decisions.decide(group, submission.user) if is_new and not proposed.executed else None
            count = 0 if outcome is None else len(outcome.sequences)
            others = group.between(count, len(group.sequences)) if count else group
            if outcome is not None:
                proposed.outcomes.append(outcome)
                proposed.commands.append(group.between(0, count))
                proposed.users.append(submission.user)
                proposed.revision = first_revision - 1 + outcome.revisions
            results = () if outcome is None else outcome.results(first_revision)
            if outcome is None or others.sequences:
                proposed.executed.append(_Executed(submission, others, results))
                is_known = is_known and keeps_keys(others)
                continue
            proposed.decided.append(submission)
            proposed.results.append(results)
            size_bytes += outcome.size_bytes
            if size_bytes > config.MAX_ENTRY_BYTES:
                break
        return proposed

    def committed(self, entry: Entry) -> None:
        """Answer the commands that stood at this entry's index, if their results are known."""
        pending = self._in_log.get(entry.index)
        if pending is None:
            return
        proposed = pending.get(entry.term)
        if proposed is not None and proposed.decided:
            proposed.is_answered = True
            self.answered_index, self.answered_revision = entry.index, proposed.revision
            self._finish(proposed.decided, proposed.results)
        if len(pending) > 1 or proposed is None or proposed.executed:
            self._awaited_index = entry.index

    def awaits_more_than(self, applied_index: int) -> bool:
        """True if somebody waits for an entry after `applied_index` to be applied."""
        return bool(self.waiting) or self._awaited_index > applied_index

    def applied(self, entry: Entry, applied: Applied, *, is_trusted: bool = True) -> None:
        """Answer the commands that stood at this entry's index and have no answer yet: with their results, or
        as overwritten by another entry. Results that are not trusted are dropped: their clients ask the next
        leader, or time out with an unknown outcome."""
        pending = self._in_log.pop(entry.index, {})
        proposed = pending.pop(entry.term, None)
        for overwritten in pending.values():
            self._end(overwritten.submissions, Refusal.OVERWRITTEN)
        # A change of the members changes no keys, and other leaders' commands come only out of office.
        are_keys_known = entry.kind is not EntryKind.COMMANDS or (
            proposed is not None and all(keeps_keys(it.group) for it in proposed.executed)
        )
        self._evaluator.applied(entry.index, applied, are_keys_known=are_keys_known)
        self.answered_index = max(self.answered_index, entry.index)
        self.answered_revision = max(self.answered_revision, applied.revision)
        if proposed is None:
            return
        assert proposed.is_answered or not proposed.decided, f"entry {entry.index} was not committed"
        if not is_trusted:
            for dropped in proposed.executed:
                self._forget(dropped.submission)
        elif executed := proposed.executed:
            # Those of the decided groups come first, whether the log has their outcomes or their commands.
            highest = applied.highest_numbers[-len(executed) :]
            self._evaluator.learn_sessions(
                entry.index,
                proposed.cluster_time_ms,
                [it.group for it in executed],
                [it.submission.user for it in executed],
                highest,
            )
            results = applied.results[len(proposed.commands) :]
            self._finish(
                [it.submission for it in executed],
                [it.results(of_others) for it, of_others in zip(executed, results, strict=True)],
            )

    def _finish(self, submissions: Sequence[Submission], results: Sequence[GroupResults]) -> None:
        for submission, its_results in zip(submissions, results, strict=True):
            self._forget(submission)
            submission.done(its_results)

    def _next_together(self) -> list[Submission]:
        """Return the submissions that the next entry has room for."""
        together: list[Submission] = []
        count = size_bytes = 0
        for submission in self.waiting:
            count += len(submission.group.kinds)
            size_bytes += submission.size_bytes
            if together and (size_bytes > config.MAX_ENTRY_BYTES or count > config.MAX_ENTRY_COMMANDS):
                break
            together.append(submission)
        return together

    def _end(self, together: Sequence[Submission], refusal: Refusal) -> None:
        for submission in together:
            self._forget(submission)
            self.refused += len(submission.group.kinds)
            submission.done(refusal)

    def _forget(self, submission: Submission) -> None:
        self._commands -= len(submission.group.kinds)
        self._bytes -= submission.size_bytes


def in_entries(group: Group) -> Iterator[tuple[Group, int]]:
    """Yield the group in as many parts as the bound of an entry's bytes demands, each with its size."""
    size_bytes = COMMAND_OVERHEAD_BYTES * len(group.kinds)
    size_bytes += sum(map(len, group.keys)) + sum(map(len, group.requests))
    if size_bytes <= config.MAX_ENTRY_BYTES:
        yield group, size_bytes
        return
    start = size_bytes = 0
    for place, (key, request) in enumerate(zip(group.keys, group.requests, strict=True)):
        command_bytes = COMMAND_OVERHEAD_BYTES + len(key) + len(request)
        if size_bytes and size_bytes + command_bytes > config.MAX_ENTRY_BYTES:
            yield group.between(start, place), size_bytes
            start, size_bytes = place, 0
        size_bytes += command_bytes
    yield group.between(start, len(group.kinds)), size_bytes


class Proposer(Protocol):
    """The node, as far as `execute` needs it."""

    def submit(self, submission: Submission) -> None: ...

    def withdraw(self, submission: Submission) -> bool: ...


async def execute(
    proposer: Proposer, command: Group, user: str = "", deadline: float = math.inf
) -> Result | Refusal:
    """Return the result of one command without a session. Raises Status with an outcome at the deadline."""
    answer = Future[GroupResults | Refusal]()
    (request,) = command.requests
    submission = Submission(command, COMMAND_OVERHEAD_BYTES + len(request), answer.set, user)
    proposer.submit(submission)
    try:
        results = await answer.wait(deadline)
    finally:
        is_withdrawn = answer.value is None and proposer.withdraw(submission)
    if results is None:
        raise errors.Status(
            *errors.TIMEOUT, errors.NOT_DONE_OUTCOME if is_withdrawn else errors.UNKNOWN_OUTCOME
        )
    if isinstance(results, Refusal):
        return results
    (fields,) = one_by_one(results)
    return Result(*fields)


def refusal_status(refusal: Refusal) -> errors.Status:
    """Return the error for the client. In each case the command is surely not done."""
    error = errors.TOO_MANY_REQUESTS if refusal is Refusal.OVERLOADED else errors.LEADER_CHANGED
    return errors.Status(*error, outcome=errors.NOT_DONE_OUTCOME)
