"""The keys of a job queue, and the requests on them. docs/reference/formats.md describes the layout.

A job's key stays in place until the job is finished. A claim is a second key under the worker's lease, so the
job of a dead worker is free again without anybody's help.
"""

import re
import secrets
from collections.abc import Sequence
from typing import Final, NamedTuple

from clientctl.errors import InvalidRequest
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
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import Compare, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse

_ID: Final = re.compile(rb"\d{20}-[0-9a-f]{16}")


class Survey(NamedTuple):
    """A queue at one revision, without values. `workers` are waiting, in order of arrival. `free` are the
    oldest jobs without a claim. `last` is the last job that was read, if more jobs follow it."""

    workers: list[KeyValue]
    claims: int
    free: list[KeyValue]
    last: KeyValue | None


class JobKeys:
    """Builds the requests for the queue `name`."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.jobs, self.claims, self.workers = (
            name + part for part in (b"/jobs/", b"/claims/", b"/workers/")
        )

    def new_job(self, revision: int) -> bytes:
        """Return a key that sorts after those of all jobs that were put up to `revision`."""
        return self.jobs_from(revision) + b"-" + secrets.token_hex(8).encode()

    def jobs_from(self, revision: int) -> bytes:
        """Return the lower bound of the keys that `new_job` returns for `revision`."""
        return b"%b%020d" % (self.jobs, revision)

    def id_of(self, job: bytes) -> str:
        return job.removeprefix(self.jobs).decode(errors="backslashreplace")

    def check(self, job: bytes) -> None:
        """Raise `InvalidRequest` unless `new_job` has made this key. Taking it would delete it."""
        if not _ID.fullmatch(job, len(self.jobs)):
            text = (
                f"{quoted(job)} is no job of the queue {quoted(self.name)}: move the key, or rename the queue"
            )
            raise InvalidRequest(errors.FAILED_PRECONDITION, text)

    def claim_of(self, job: bytes) -> bytes:
        return self.claims + job.removeprefix(self.jobs)

    def worker_of(self, lease: int) -> bytes:
        return b"%b%x" % (self.workers, lease)

    def join(self, lease: int) -> TxnRequest:
        """Return a transaction that adds a worker to the line, unless it is there already."""
        key = self.worker_of(lease)
        return txn_request([compare(key, "create", "=", 0)], [put_request(key, lease=lease)])

    def survey(self, limit: int, end: bytes | None) -> TxnRequest:
        """Return a read of all workers and claims, and of the first `limit` jobs before the key `end`."""
        workers = range_request(self.workers, prefix=True, keys_only=True)
        claims = range_request(self.claims, prefix=True, keys_only=True)
        jobs = range_request(self.jobs, end or prefix_end(self.jobs), limit=limit, keys_only=True)
        return txn_request([], [workers, claims, jobs])

    def surveyed(self, reply: TxnResponse) -> Survey:
        """Interpret the reply to `survey`."""
        workers, claims, jobs = (response.response_range for response in reply.responses)
        claimed = {claim.key for claim in claims.kvs}
        return Survey(
            sorted(workers.kvs, key=lambda worker: worker.create_revision),
            len(claimed),
            [job for job in jobs.kvs if self.claim_of(job.key) not in claimed],
            jobs.kvs[-1] if jobs.more else None,
        )

    def claim(self, job: KeyValue, worker: KeyValue, lease: int) -> TxnRequest:
        """Return a transaction that takes a worker out of the line, and claims a free job for it. Either
        branch ends by reading the job and its claim.

        The job gets a new version, which counts the attempt, and fails every rival's transaction.
        """
        self.check(job.key)
        claim = self.claim_of(job.key)
        is_free = compare(job.key, "mod", "=", job.mod_revision)
        is_in_line = compare(worker.key, "create", "=", worker.create_revision)
        writes: list[Operation] = [
            put_request(job.key, ignore_value=True),
            put_request(claim, lease=lease),
            delete_request(worker.key),
        ]
        reads = [range_request(job.key), range_request(claim)]
        return txn_request([is_free, is_in_line], [*writes, *reads], reads)

    def finish(self, job: bytes, held: Compare, operations: Sequence[Operation]) -> TxnRequest:
        """Return a transaction that removes a job and runs `operations` if the claim is `held`, and otherwise
        counts whether the job still exists."""
        removal = [delete_request(job), delete_request(self.claim_of(job))]
        return txn_request([held], [*removal, *operations], [range_request(job, count_only=True)])

    def changes(self, start_revision: int) -> WatchCreateRequest:
        """Return a watch on the claims and the jobs, which are adjacent."""
        return watch_request(self.claims, prefix_end(self.jobs), start_revision=start_revision)

    def frees_a_job(self, response: WatchResponse) -> bool:
        """True if these `changes` add a job, or end the claim of one that is not finished."""
        deleted = {event.kv.key for event in response.events if event.type == Event.DELETE}
        finished = {self.claim_of(key) for key in deleted if key.startswith(self.jobs)}
        return any(key.startswith(self.claims) for key in deleted - finished) or any(
            event.kv.version == 1 and event.kv.key.startswith(self.jobs) for event in response.events
        )
