"""The keys of a job queue, and the requests on them. clientctl/FORMATS.md describes the layout.

A job's key stays in place, unless the job is small and has failed. A claim is a second key under a lease, so
the job of a dead worker becomes free again automatically. A third, small key counts the attempts, and says
when the next one is due. That key is called the job's *record*. Only a job that has been returned to the
queue has a fourth key, with its last error.

The writes for each job name only single keys, because a leader can evaluate such a transaction by itself.
One condition on a range would almost triple what a job costs the cluster.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from clientctl.errors import InvalidRequest
from clientctl.recipes.holders import own_description
from clientctl.recipes.queue import positions
from clientctl.requests import (
    Operation,
    compare,
    delete_request,
    prefix_end,
    put_request,
    range_request,
    txn_request,
    watch_request,
)
from raftd.shared import errors
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, RangeRequest, ResponseOp, TxnRequest, WatchCreateRequest

_RECORD: Final = re.compile(rb"(\d{1,19}) (\d{1,19}) (.*)", re.DOTALL)
ERROR_CHARACTERS_MAX: Final = 500
_WORKER_DIED_TEXT: Final = "the worker died, or lost its claim"


class Attempts(NamedTuple):
    """A job's record. The job is not taken before `due_ms`, a Unix time. `name` is the job's id, or empty if
    the id is its position. `revision` is the mod revision of the record's key, or 0 if there is no such
    key."""

    begun: int = 0
    due_ms: int = 0
    name: bytes = b""
    revision: int = 0

    @classmethod
    def of(cls, pair: KeyValue) -> Attempts:
        if fields := _RECORD.fullmatch(pair.value):
            return cls(int(fields[1]), int(fields[2]), fields[3], pair.mod_revision)
        return cls(revision=pair.mod_revision)

    def encoded(self) -> bytes:
        return b"%d %d %b" % (self.begun, self.due_ms, self.name)

    def running(self, begun: int) -> bytes:
        """Return the record to store while the job is claimed. It has no due time, and a worker sets one when
        it returns the job. So a free job with such a record shows that its worker has died."""
        return Attempts(begun, 0, self.name).encoded()


class Outcome(NamedTuple):
    """How a job's attempts have ended: how many were only `postponed`, when the last one ended, and the last
    `error`."""

    postponed: int = 0
    ended_ms: int = 0
    error: str = ""

    @classmethod
    def of(cls, pairs: Sequence[KeyValue]) -> Outcome:
        if pairs and (fields := _RECORD.fullmatch(pairs[0].value)):
            return cls(int(fields[1]), int(fields[2]), fields[3].decode(errors="replace"))
        return cls()

    def encoded(self) -> bytes:
        error = self.error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
        return b"%d %d %b" % (self.postponed, self.ended_ms, error)

    def after(self, attempts: Attempts) -> Outcome:
        """Return this outcome, completed from the record of the job, which must be free. A worker that dies
        cannot store an error, so only the record shows that."""
        if attempts.due_ms and not self.ended_ms:  # returned by a 0.5.0 worker, which stores no outcome
            return self._replace(postponed=attempts.begun)
        return self._replace(error=_WORKER_DIED_TEXT) if attempts.begun and not attempts.due_ms else self


class StoredJob(NamedTuple):
    """All keys of one job. A key that does not exist has revision 0 and version 0."""

    position: bytes
    pair: KeyValue
    claim: KeyValue
    attempts: Attempts
    outcome: Outcome

    @classmethod
    def of(cls, position: bytes, replies: Sequence[ResponseOp]) -> StoredJob:
        """Build the job from the replies to `JobKeys.reads`."""
        *ranges, outcome = (reply.response_range.kvs for reply in replies)
        job, claim, record = (pairs[0] if pairs else KeyValue() for pairs in ranges)
        return cls(position, job, claim, Attempts.of(record), Outcome.of(outcome))

    @property
    def is_claimed(self) -> bool:
        return self.claim.lease != 0

    @property
    def due_ms(self) -> int:
        """The time before which the job is not taken; 0 if it was ready at once."""
        is_delayed = self.position >= positions.DELAYED_START
        return max(self.attempts.due_ms, positions.ready_at_ms(self.position) if is_delayed else 0)


class FreeJob(NamedTuple):
    """A job that has no claim, with the revisions of its key and of a leftover claim without a lease."""

    position: bytes
    revision: int
    claim_revision: int
    attempts: Attempts


class Claim(NamedTuple):
    """A job that this client holds. `attempts` includes this one, and `pair` is the claim's own key."""

    position: bytes
    job: KeyValue
    attempts: Attempts
    pair: KeyValue
    outcome: Outcome

    @property
    def held(self) -> Compare:
        """A condition that is true while the claim lasts. It compares the mod revision, because the claim may
        have overwritten a leftover key with an older create revision."""
        return compare(self.pair.key, "mod", "=", self.pair.mod_revision)

    def unused(self) -> Claim:
        """Return this claim with its attempt uncounted, because no worker has started the job."""
        return self._replace(attempts=self.attempts._replace(begun=max(0, self.attempts.begun - 1)))


class JobKeys:
    """Builds the requests for the queue `name`."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.added = name + b"/added/"
        self.attempts = name + b"/attempts/"
        self.claims = name + b"/claims/"
        self.jobs = name + b"/jobs/"
        self.names = name + b"/names/"
        self.outcomes = name + b"/outcomes/"
        self.pattern = re.compile(rb"%b/(attempts|claims|jobs)/(%b)" % (re.escape(name), positions.PATTERN))
        """Splits a key of a job into its kind and its position."""

    def changes(self, start_revision: int) -> WatchCreateRequest:
        """Return a watch on the keys that workers need."""
        return watch_request(self.attempts, prefix_end(self.jobs), start_revision=start_revision)

    def refusal_of(self, key: bytes) -> InvalidRequest:
        """Return the error for a key among the jobs that no producer has put. Taking it would delete it."""
        text = (
            f"{quoted(key)} is not a job in the queue {quoted(self.name)}: move the key, or rename the queue"
        )
        return InvalidRequest(errors.FAILED_PRECONDITION, text)

    # Producers.

    def put(
        self, position: bytes, value: bytes, attempts: Attempts, name_revision: int, marker_lease: int
    ) -> TxnRequest:
        """Return a transaction that adds a job. If the job has a name, the key of that name must be unchanged
        since `name_revision`. With a `marker_lease`, the transaction also writes the name's deduplication
        marker, or fails and reads the marker if one exists."""
        conditions = [self._vacancy_condition(position)]
        writes = [put_request(self.jobs + position, value)]
        reads = []
        if attempts != Attempts():
            writes.append(put_request(self.attempts + position, attempts.encoded()))
        if attempts.name:
            conditions.append(compare(self.names + attempts.name, "mod", "=", name_revision))
            writes.append(put_request(self.names + attempts.name, position))
        if marker_lease:
            marker = self.added + attempts.name
            # A marker without a lease is a mirror's copy, which would never expire.
            conditions.append(compare(marker, "lease", "=", 0))
            writes.append(put_request(marker, lease=marker_lease))
            reads.append(range_request(marker))
        return txn_request(conditions, writes, reads)

    def _vacancy_condition(self, position: bytes) -> Compare:
        return compare(self.jobs + position, "create", "=", 0)

    # Workers.

    def claim(self, job: FreeJob, lease: int) -> TxnRequest:
        """Return a transaction that claims and reads a job, unless any of the job's keys has changed. The
        transaction rewrites the record that it compares, so neither another worker's claim nor a delayed
        duplicate can succeed after it."""
        key, claim, record = (prefix + job.position for prefix in (self.jobs, self.claims, self.attempts))
        # Built in place, as in `finish`: `txn_request` copies each part twice, and takes three times as long.
        request = TxnRequest()
        request.compare.add(key=key, target=Compare.MOD, mod_revision=job.revision)
        request.compare.add(key=claim, target=Compare.MOD, mod_revision=job.claim_revision)
        request.compare.add(key=record, target=Compare.MOD, mod_revision=job.attempts.revision)
        request.success.add(request_put={"key": claim, "value": own_description(), "lease": lease})
        request.success.add(
            request_put={"key": record, "value": job.attempts.running(job.attempts.begun + 1)}
        )
        if job.attempts.begun:
            request.success.add(request_range={"key": self.outcomes + job.position})
        request.success.add(request_range={"key": key})
        return request

    def reads(self, position: bytes) -> list[RangeRequest]:
        """Return the reads for `StoredJob.of`."""
        return [range_request(prefix + position) for prefix in self._position_prefixes]

    @property
    def _position_prefixes(self) -> tuple[bytes, ...]:
        return self.jobs, self.claims, self.attempts, self.outcomes

    def release(self, claim: Claim, attempts: Attempts | None) -> TxnRequest:
        """Return a transaction that frees a job in its place, with a new record if one is given."""
        writes: list[Operation] = [delete_request(self.claims + claim.position)]
        if attempts is not None:
            writes.append(put_request(self.attempts + claim.position, attempts.encoded()))
        return txn_request([claim.held], writes)

    def postpone(self, claim: Claim, due_ms: int) -> TxnRequest:
        """Like `move`, but the job stays in its place, so that its value is not stored again."""
        name = claim.attempts.name or claim.position
        request = self.release(claim, claim.attempts._replace(due_ms=due_ms, name=name))
        request.success.add(request_put=put_request(self.outcomes + claim.position, claim.outcome.encoded()))
        if not claim.attempts.name:
            request.success.add(request_put=put_request(self.names + name, claim.position))
        return request

    def move(self, claim: Claim, due_ms: int) -> TxnRequest:
        """Return a transaction that frees a job, and moves it to a position for `due_ms`, with its id."""
        job = claim.job
        name = claim.attempts.name or claim.position
        position = positions.delayed_position(claim.pair.mod_revision, due_ms)
        attempts = Attempts(claim.attempts.begun + job.version - 1, due_ms, name)
        return txn_request(
            [claim.held, compare(job.key, "mod", "=", job.mod_revision), self._vacancy_condition(position)],
            [
                *self._move_operations(claim.position, position, job.value, attempts),
                put_request(self.outcomes + position, claim.outcome.encoded()),
            ],
        )

    def _move_operations(self, old: bytes, new: bytes, value: bytes, attempts: Attempts) -> list[Operation]:
        return [
            *(delete_request(prefix + old) for prefix in self._position_prefixes),
            put_request(self.jobs + new, value),
            put_request(self.attempts + new, attempts.encoded()),
            put_request(self.names + attempts.name, new),
        ]

    def finish(self, claim: Claim, operations: Sequence[Operation]) -> TxnRequest:
        """Return a transaction that removes a job and runs `operations` if the claim is held, and otherwise
        reads the job's record, which exists as long as the job."""
        keys = [prefix + claim.position for prefix in (self.attempts, self.claims, self.jobs)]
        if claim.attempts.name:
            keys.append(self.names + claim.attempts.name)
        if claim.attempts.begun > 1:
            keys.append(self.outcomes + claim.position)
        request = TxnRequest()
        request.compare.add(key=claim.pair.key, target=Compare.MOD, mod_revision=claim.pair.mod_revision)
        for key in keys:
            request.success.add(request_delete_range={"key": key})
        if operations:
            request.MergeFrom(txn_request([], operations))
        request.failure.add(request_range={"key": keys[0]})
        return request

    def clean_up(self, position: bytes, attempts: Attempts) -> TxnRequest:
        """Return a transaction that deletes the record and the name of a job that somebody has deleted."""
        writes: list[Operation] = [
            delete_request(prefix + position) for prefix in (self.attempts, self.outcomes)
        ]
        if attempts.name:
            name = self.names + attempts.name
            writes.append(txn_request([compare(name, "value", "=", position)], [delete_request(name)]))
        return txn_request([self._vacancy_condition(position)], writes)

    # Operators.

    def _unchanged_conditions(self, job: StoredJob) -> list[Compare]:
        revisions = job.pair.mod_revision, job.claim.mod_revision, job.attempts.revision
        prefixes = self.jobs, self.claims, self.attempts
        return [
            compare(prefix + job.position, "mod", "=", revision)
            for prefix, revision in zip(prefixes, revisions, strict=True)
        ]

    def revive(self, job: StoredJob, position: bytes | None) -> TxnRequest:
        """Return a transaction that makes a failed job ready at a new position, or else in its place."""
        new_attempts = Attempts(name=job.attempts.name or job.position)
        if position is None:
            record = put_request(self.attempts + job.position, new_attempts.encoded())
            return txn_request(
                self._unchanged_conditions(job), [record, delete_request(self.outcomes + job.position)]
            )
        conditions = [*self._unchanged_conditions(job), self._vacancy_condition(position)]
        return txn_request(
            conditions, self._move_operations(job.position, position, job.pair.value, new_attempts)
        )

    def withdraw(self, job: StoredJob) -> TxnRequest:
        """Return a transaction that takes a running job from its worker, and lets no other take it.

        The transaction overwrites the claim instead of deleting it. Otherwise a worker whose `finish` got no
        reply could not tell whether it has removed the job itself, or the operator has.
        """
        record = job.attempts._replace(due_ms=positions.FAILED_DUE_MS).encoded()
        writes = [put_request(self.claims + job.position), put_request(self.attempts + job.position, record)]
        return txn_request(self._unchanged_conditions(job), writes)

    def remove(self, job: StoredJob) -> TxnRequest:
        """Return a transaction that deletes all keys of a job that no worker holds."""
        keys = [prefix + job.position for prefix in self._position_prefixes]
        keys += [prefix + job.attempts.name for prefix in (self.names, self.added) if job.attempts.name]
        return txn_request(self._unchanged_conditions(job), map(delete_request, keys))
