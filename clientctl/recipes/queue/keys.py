"""The keys of a job queue, and the requests on them. clientctl/FORMATS.md describes the layout.

A job's key stays in place, unless the job is small and has failed. A claim is a second key under a lease, so
the job of a dead worker becomes free again automatically. A third, small key counts the attempts, and says
when the next one is due.

The writes for each job name only single keys, because a leader can evaluate such a transaction by itself.
One condition on a range would almost triple what a job costs the cluster.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from clientctl.errors import InvalidRequest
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
from raftd.shared.pb.rpc_pb2 import Compare, TxnRequest, WatchCreateRequest

_RECORD: Final = re.compile(rb"(\d{1,19}) (\d{1,19}) (.*)", re.DOTALL)


class Attempts(NamedTuple):
    """A job's record. `due_ms` is the time since 1970 before which it is not taken, and `name` is its id,
    unless that is its position. `revision` is that of the record's key, or 0 if there is none."""

    begun: int = 0
    due_ms: int = 0
    name: bytes = b""
    revision: int = 0

    @classmethod
    def of(cls, found: KeyValue) -> Attempts:
        if fields := _RECORD.fullmatch(found.value):
            return cls(int(fields[1]), int(fields[2]), fields[3], found.mod_revision)
        return cls(revision=found.mod_revision)

    def encoded(self) -> bytes:
        return b"%d %d %b" % (self.begun, self.due_ms, self.name)

    def running(self, begun: int) -> bytes:
        """Return the record for the time of a claim. It has no due time, so it shows if its worker dies."""
        return Attempts(begun, 0, self.name).encoded()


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

    @property
    def held(self) -> Compare:
        return is_held(self.pair)


def is_held(claim: KeyValue) -> Compare:
    """Return a condition that is true while a claim lasts. It may have overwritten a leftover key, so its
    create revision does not identify it."""
    return compare(claim.key, "mod", "=", claim.mod_revision)


class JobKeys:
    """Builds the requests for the queue `name`."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.added, self.attempts, self.claims, self.jobs, self.names = (
            name + part for part in (b"/added/", b"/attempts/", b"/claims/", b"/jobs/", b"/names/")
        )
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
        since `name_revision`. With a `marker_lease`, it also writes the name's marker; if there is one
        already, it reads that instead."""
        conditions, writes, reads = (
            [self._is_vacant(position)],
            [put_request(self.jobs + position, value)],
            [],
        )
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

    def _is_vacant(self, position: bytes) -> Compare:
        return compare(self.jobs + position, "create", "=", 0)

    # Workers.

    def claim(self, job: FreeJob, lease: int) -> TxnRequest:
        """Return a transaction that claims and reads a job, unless anything about it has changed. It changes
        the record itself, so neither a rival's transaction nor a late copy can succeed after it."""
        key, claim, record = (prefix + job.position for prefix in (self.jobs, self.claims, self.attempts))
        # Built in place, as in `finish`: `txn_request` copies each part twice, and takes three times as long.
        request = TxnRequest()
        request.compare.add(key=key, target=Compare.MOD, mod_revision=job.revision)
        request.compare.add(key=claim, target=Compare.MOD, mod_revision=job.claim_revision)
        request.compare.add(key=record, target=Compare.MOD, mod_revision=job.attempts.revision)
        request.success.add(request_put={"key": claim, "lease": lease})
        request.success.add(
            request_put={"key": record, "value": job.attempts.running(job.attempts.begun + 1)}
        )
        request.success.add(request_range={"key": key})
        return request

    def inspection(self, position: bytes) -> TxnRequest:
        """Return a read of a job and its claim."""
        return txn_request([], [range_request(self.jobs + position), range_request(self.claims + position)])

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
        if not claim.attempts.name:
            request.success.add(request_put=put_request(self.names + name, claim.position))
        return request

    def move(self, claim: Claim, due_ms: int) -> TxnRequest:
        """Return a transaction that frees a job, and moves it to a position for `due_ms`, with its id."""
        job, name = claim.job, claim.attempts.name or claim.position
        position = positions.delayed_position(claim.pair.mod_revision, due_ms)
        attempts = Attempts(claim.attempts.begun + job.version - 1, due_ms, name)
        return txn_request(
            [claim.held, compare(job.key, "mod", "=", job.mod_revision), self._is_vacant(position)],
            [
                *(delete_request(keys + claim.position) for keys in (self.attempts, self.claims, self.jobs)),
                put_request(self.jobs + position, job.value),
                put_request(self.attempts + position, attempts.encoded()),
                put_request(self.names + name, position),
            ],
        )

    def finish(self, claim: Claim, operations: Sequence[Operation]) -> TxnRequest:
        """Return a transaction that removes a job and runs `operations` if the claim is held, and otherwise
        reads the job's record, which exists as long as the job."""
        keys = [prefix + claim.position for prefix in (self.attempts, self.claims, self.jobs)]
        keys += [self.names + claim.attempts.name] if claim.attempts.name else []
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
        writes: list[Operation] = [delete_request(self.attempts + position)]
        if attempts.name:
            name = self.names + attempts.name
            writes.append(txn_request([compare(name, "value", "=", position)], [delete_request(name)]))
        return txn_request([self._is_vacant(position)], writes)
