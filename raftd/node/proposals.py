"""Batches commands into log entries, and answers them when their entries are committed or applied.

One entry carries all commands that have arrived since the last turn (group commit), up to a limit. A command
that is refused here is certainly not done. Once a command is in the log, its outcome depends on which entry
is committed at its index. If its own entry is committed, the command has a result. If another entry is, the
command never takes effect, because two logs that agree at an index agree on all earlier entries (§5.3).

Results that the leader has evaluated (`raftd.kv.evaluate.evaluator`) are delivered on commit, the others on
apply. Only `raftd.node.node` calls this module, on the Trio thread.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from raftd import config
from raftd.core.messages import Entry
from raftd.core.proposal import Overloaded, Proposed
from raftd.core.raft import Raft
from raftd.core.ready import Role
from raftd.kv.applied import Applied
from raftd.kv.evaluate.evaluator import Evaluator, has_no_key_changes
from raftd.kv.schema.log_entry import COMMAND_OVERHEAD_BYTES, Group, GroupResults, Result, WriteSet
from raftd.kv.schema.payload_codec import encode_payload
from raftd.kv.schema.write_batch import one_by_one, results_of, revisions_of, size_bytes_of
from raftd.shared import errors
from raftd.shared.limits import COMMANDS_AT_ONCE
from raftd.shared.session.kinds import Kind
from raftd.shared.tasks.containment import name_of, report
from raftd.shared.tasks.future import Future


class Refusal(Enum):
    """Why a command was certainly not done."""

    NOT_LEADER = "not leader"
    OVERLOADED = "overloaded"
    OVERWRITTEN = "overwritten"


@dataclass(slots=True, eq=False)
class Submission:
    """A group of commands that finish together: `done` gets all their results, in order, or one refusal.

    Several commands must fit in one entry (`config.MAX_ENTRY_BYTES`). Only a single command may exceed that
    limit, so that no entry is too large for the peer links.
    """

    group: Group
    size_bytes: int
    done: Callable[[GroupResults | Refusal], None]
    user: str = ""
    """The user who sent the commands; empty if unauthenticated."""


@dataclass(slots=True)
class _DeferredSubmission:
    """A submission that finishes when its entry is applied. `known_results` holds the results of its leading
    commands that were evaluated."""

    submission: Submission
    group: Group
    """The remaining commands, which are deferred."""
    known_results: GroupResults = ()

    def results(self, deferred_results: GroupResults) -> GroupResults:
        """Return the results of all the submission's commands, given those of the deferred ones."""
        if not self.known_results:
            return deferred_results
        return [*one_by_one(self.known_results), *one_by_one(deferred_results)]


@dataclass(slots=True)
class _ProposedEntry:
    """An entry that this node has proposed, tracked until it is applied."""

    cluster_time_ms: int
    write_sets: list[WriteSet] = field(default_factory=list)
    commands: list[Group] = field(default_factory=list)
    """The commands that `write_sets` were evaluated from. They are logged instead of the write sets while
    some member cannot read write sets."""
    users: list[str] = field(default_factory=list)
    """The users who sent `commands`."""
    evaluated: list[Submission] = field(default_factory=list)
    """Submissions whose commands were all evaluated."""
    results: list[GroupResults] = field(default_factory=list)
    """The results of `evaluated`."""
    deferred: list[_DeferredSubmission] = field(default_factory=list)
    revision: int = 0
    """The store's revision after the write sets."""
    is_answered: bool = False
    """True once the results of `evaluated` have been delivered."""

    @property
    def submissions(self) -> list[Submission]:
        return self.evaluated + [part.submission for part in self.deferred]


class Proposals:
    """Invariant: a submission is in exactly one of `waiting` and `_in_log` until its `done` is called (once),
    it is withdrawn, or its result is dropped.

    `_in_log` maps each index to this node's entries there, by term. There may be several: the node may lose
    its entry, become leader again, and propose another one at the same index before either is committed.
    """

    def __init__(self, evaluator: Evaluator, index: int, revision: int) -> None:
        """`index` is the last applied entry, and `revision` the store's revision after it."""
        self._evaluator = evaluator
        self.answered_index, self.answered_revision = index, revision
        """The last entry whose results may have been delivered, and the store's revision after it."""
        self._applied_index = index
        self._awaited_index = 0
        """The last committed entry whose application a submission waits for."""
        self._last_proposed_index = 0
        self.waiting: deque[Submission] = deque()
        """The submissions that are not proposed yet."""
        self._in_log: defaultdict[int, dict[int, _ProposedEntry]] = defaultdict(dict)
        self._pending_commands = 0
        self._pending_bytes = 0
        self.refused = 0
        """The number of commands refused since startup."""

    def __len__(self) -> int:
        """Return the number of pending commands."""
        return self._pending_commands

    @property
    def size_bytes(self) -> int:
        """The size of the pending commands."""
        return self._pending_bytes

    def add(self, submission: Submission) -> None:
        """Queue a submission for the next entry, or refuse it at once if too much is pending."""
        count = len(submission.group.kinds)
        assert count == 1 or (
            count <= COMMANDS_AT_ONCE and submission.size_bytes <= config.MAX_ENTRY_BYTES
        ), f"{count} commands of {submission.size_bytes} bytes do not fit into an entry"
        # Leases must be renewed and expire on time however many writes wait. The leader proposes one expiry
        # at a time, and one checkpoint for itself and for each member's batch of keepalives.
        kind = submission.group.kinds[0]
        is_urgent = kind == Kind.LEASE_EXPIRE or kind == Kind.LEASE_CHECKPOINT
        if not is_urgent and (
            self._pending_commands + count > config.MAX_PENDING_COMMANDS
            or self._pending_bytes + submission.size_bytes > config.MAX_PENDING_BYTES
        ):
            self.refused += count
            submission.done(Refusal.OVERLOADED)
            return
        self._pending_commands += count
        self._pending_bytes += submission.size_bytes
        if is_urgent:
            self.waiting.appendleft(submission)
        else:
            self.waiting.append(submission)

    def withdraw(self, submission: Submission) -> bool:
        """Withdraw a submission whose caller has given up. Return True if it was never proposed; its `done`
        is then not called. Return False if it is in the log or has finished."""
        if submission not in self.waiting:
            return False
        self.waiting.remove(submission)
        self._forget(submission)
        return True

    def propose(self, raft: Raft, cluster_time_ms: int) -> None:
        """Propose the waiting commands, in as few entries as the limits allow. They keep waiting while Raft
        has too much in flight.

        Evaluating a command changes the evaluator's state as if the command were in the log already. So Raft
        is asked first whether it would take an entry of this size, and the submissions leave `waiting` only
        once Raft has taken the entry. Raft may still refuse it, because write sets can be larger than their
        commands. The evaluator must then forget what it has evaluated, or later commands would see writes
        that no log contains.
        """
        self._evaluator.begin_turn()
        while self.waiting and self._evaluator.has_capacity:  # the rest waits for the next turn
            batch = self._next_batch()
            refusal = raft.refusal(sum(submission.size_bytes for submission in batch))
            if refusal is not None:
                if isinstance(refusal, Overloaded) or raft.role is Role.LEADER:
                    return  # too much in flight, or a leadership transfer: both end soon
                for _ in batch:
                    self.waiting.popleft()
                self._refuse(batch, Refusal.NOT_LEADER)
                continue
            revision_before = self._evaluator.revision
            proposed = self._build_entry(batch, cluster_time_ms)
            deferred_groups = [part.group for part in proposed.deferred]
            users = [part.submission.user for part in proposed.deferred]
            if proposed.write_sets:
                payload = encode_payload(
                    cluster_time_ms, deferred_groups, revision_before or 0, proposed.write_sets, users
                )
            else:
                users = proposed.users + users
                payload = encode_payload(cluster_time_ms, proposed.commands + deferred_groups, users=users)
            outcome = raft.propose(payload)
            if not isinstance(outcome, Proposed):
                if revision_before is not None:
                    self._evaluator.forget_last(self._last_proposed_index)
                return
            for _ in proposed.submissions:
                self.waiting.popleft()
            self._evaluator.on_proposed(outcome.index, deferred_groups)
            self._last_proposed_index = outcome.index
            self._in_log[outcome.index][outcome.term] = proposed

    def _build_entry(self, batch: Sequence[Submission], cluster_time_ms: int) -> _ProposedEntry:
        """Evaluate the leading submissions of `batch`, and return what the next entry will hold. The
        submissions that are left out keep waiting.

        Every node applies an entry's write sets first, and its deferred commands after them. So once one
        command is deferred, no later command may be evaluated into this entry, or it would take effect ahead
        of the deferred one. A submission can be split at that point: its evaluated commands go into the write
        sets, and their results wait in `_DeferredSubmission.known_results` until the remaining commands have
        been applied.

        What happens to the submissions after a deferred command depends on that command:

        - If it changes no key (a lease grant, for example), the evaluator still knows the state after it. The
          entry then ends before the next submission that changes keys, so that this submission can be
          evaluated into the next entry. Deferring it too would stop all evaluation until this entry is
          applied.
        - If it may change keys, nothing can be evaluated until it is applied, so the rest of the batch is
          deferred with it.

        `claim_numbers` is called for deferred submissions too. Otherwise the evaluator would mistake a retry
        of a deferred command for a new command, and the command would run twice.
        """
        evaluator = self._evaluator
        proposed = _ProposedEntry(cluster_time_ms)
        size_bytes = 0
        is_state_known = evaluator.revision is not None
        for submission in batch:
            group = submission.group
            if proposed.deferred and is_state_known and not has_no_key_changes(group):
                break
            is_new = evaluator.claim_numbers(cluster_time_ms, group, submission.user)
            first_revision = (evaluator.revision or 0) + 1
            write_set = (
                evaluator.evaluate(group, submission.user) if is_new and not proposed.deferred else None
            )
            evaluated_count = 0 if write_set is None else len(write_set.sequences)
            is_fully_evaluated = evaluated_count == len(group.sequences)
            if write_set is not None:
                proposed.write_sets.append(write_set)
                proposed.commands.append(group if is_fully_evaluated else group.between(0, evaluated_count))
                proposed.users.append(submission.user)
                proposed.revision = first_revision - 1 + revisions_of(write_set)
            results = () if write_set is None else results_of(write_set, first_revision)
            if write_set is None or not is_fully_evaluated:
                deferred_group = (
                    group.between(evaluated_count, len(group.sequences)) if evaluated_count else group
                )
                proposed.deferred.append(_DeferredSubmission(submission, deferred_group, results))
                is_state_known = is_state_known and has_no_key_changes(deferred_group)
                continue
            proposed.evaluated.append(submission)
            proposed.results.append(results)
            size_bytes += size_bytes_of(write_set)
            if size_bytes > config.MAX_ENTRY_BYTES or not evaluator.has_capacity:
                break
        return proposed

    def on_committed(self, entry: Entry) -> None:
        """Answer the commands of a committed entry whose results are already known.

        The term must match as well as the index, because another leader's entry may have been committed in
        place of ours. These replies leave before the entry is applied, so `answered_index` is advanced first:
        a serializable read waits for that index, and thereby sees the write that was just acknowledged to its
        client. If any command at this index is still unanswered, `_awaited_index` makes the node apply the
        entry without the usual delay.
        """
        entries_by_term = self._in_log.get(entry.index)
        if entries_by_term is None:
            return
        proposed = entries_by_term.get(entry.term)
        if proposed is not None and proposed.evaluated:
            proposed.is_answered = True
            self.answered_index, self.answered_revision = entry.index, proposed.revision
            self._finish(proposed.evaluated, proposed.results)
        if len(entries_by_term) > 1 or proposed is None or proposed.deferred:
            self._awaited_index = entry.index

    def has_waiters_after(self, applied_index: int) -> bool:
        """Return True if somebody waits for an entry after `applied_index` to be applied."""
        return bool(self.waiting) or self._awaited_index > applied_index

    def on_applied(self, entry: Entry, applied: Applied, *, is_trusted: bool = True) -> None:
        """Answer the remaining commands that were proposed at this entry's index: with their results, or as
        overwritten by another entry. Unless `is_trusted`, the results are dropped; their clients retry at the
        next leader, or time out with an unknown outcome.

        `entry` may be the last of a batch. The batch's other entries have the same term, and no deferred
        commands."""
        proposed: _ProposedEntry | None = None
        while self._applied_index < entry.index:
            self._applied_index += 1
            entries_by_term = self._in_log.pop(self._applied_index, {})
            proposed = entries_by_term.pop(entry.term, None)
            for overwritten in entries_by_term.values():
                self._refuse(overwritten.submissions, Refusal.OVERWRITTEN)
        if applied.divergence is not None:
            # The evaluator has counted writes that the tables lack. Entries evaluated on top of those writes
            # would raise the alarm again as soon as an operator has cleared it.
            self._evaluator.forget_last(max(entry.index, self._last_proposed_index))
        self._evaluator.on_applied(entry.index, applied)
        self.answered_index = max(self.answered_index, entry.index)
        self.answered_revision = max(self.answered_revision, applied.revision)
        if proposed is None:
            return
        assert proposed.is_answered or not proposed.evaluated, f"entry {entry.index} was not committed"
        if not is_trusted:
            for dropped in proposed.deferred:
                self._forget(dropped.submission)
        elif deferred := proposed.deferred:
            # The results of evaluated groups come first, whether the log has their write sets or their
            # commands.
            highest_numbers = applied.highest_numbers[-len(deferred) :]
            self._evaluator.learn_sessions(
                entry.index,
                proposed.cluster_time_ms,
                [part.group for part in deferred],
                [part.submission.user for part in deferred],
                highest_numbers,
            )
            results = applied.results[len(proposed.commands) :]
            self._finish(
                [part.submission for part in deferred],
                [
                    part.results(deferred_results)
                    for part, deferred_results in zip(deferred, results, strict=True)
                ],
            )

    def _finish(self, submissions: Sequence[Submission], results: Sequence[GroupResults]) -> None:
        for submission, own_results in zip(submissions, results, strict=True):
            self._forget(submission)
            _answer(submission, own_results)

    def _next_batch(self) -> list[Submission]:
        """Return the leading submissions that fit in one entry."""
        batch: list[Submission] = []
        count = size_bytes = 0
        for submission in self.waiting:
            count += len(submission.group.kinds)
            size_bytes += submission.size_bytes
            if batch and (size_bytes > config.MAX_ENTRY_BYTES or count > COMMANDS_AT_ONCE):
                break
            batch.append(submission)
        return batch

    def _refuse(self, batch: Sequence[Submission], refusal: Refusal) -> None:
        for submission in batch:
            self._forget(submission)
            self.refused += len(submission.group.kinds)
            _answer(submission, refusal)

    def _forget(self, submission: Submission) -> None:
        self._pending_commands -= len(submission.group.kinds)
        self._pending_bytes -= submission.size_bytes


def in_entries(group: Group) -> Iterator[tuple[Group, int]]:
    """Split a group so that each part fits in an entry, and yield the parts with their sizes."""
    size_bytes = COMMAND_OVERHEAD_BYTES * len(group.kinds)
    size_bytes += sum(map(len, group.keys)) + sum(map(len, group.requests))
    if size_bytes <= config.MAX_ENTRY_BYTES:
        yield group, size_bytes
        return
    start = size_bytes = 0
    for position, (key, request) in enumerate(zip(group.keys, group.requests, strict=True)):
        command_bytes = COMMAND_OVERHEAD_BYTES + len(key) + len(request)
        if size_bytes and size_bytes + command_bytes > config.MAX_ENTRY_BYTES:
            yield group.between(start, position), size_bytes
            start, size_bytes = position, 0
        size_bytes += command_bytes
    yield group.between(start, len(group.kinds)), size_bytes


class Proposer(Protocol):
    """The part of the node that `execute` needs."""

    def submit(self, submission: Submission) -> None: ...

    def withdraw(self, submission: Submission) -> bool: ...


async def execute(
    proposer: Proposer, command: Group, user: str = "", deadline: float = math.inf
) -> Result | Refusal:
    """Execute one command without a session. Raises Status, with the outcome, at the deadline."""
    answer: Future[GroupResults | Refusal] = Future()
    (request,) = command.requests
    submission = Submission(command, COMMAND_OVERHEAD_BYTES + len(request), answer.set, user)
    proposer.submit(submission)
    try:
        results = await answer.wait(deadline)
    finally:
        is_withdrawn = answer.value is None and proposer.withdraw(submission)
    if results is None:
        raise errors.TIMEOUT.not_done() if is_withdrawn else errors.TIMEOUT.unknown()
    if isinstance(results, Refusal):
        return results
    (fields,) = one_by_one(results)
    return Result(*fields)


def _answer(submission: Submission, answer: GroupResults | Refusal) -> None:
    try:
        submission.done(answer)
    except Exception as error:
        report("callback", error, function=name_of(submission.done))
