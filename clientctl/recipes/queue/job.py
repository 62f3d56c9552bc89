"""A claimed job, as the program sees it."""

import os
import traceback
from typing import Final

import trio

from clientctl.arguments.durations import Duration, seconds_of
from clientctl.leases import Lease, lease_lost
from clientctl.recipes.held_keys import HeldKey
from clientctl.requests import Operation, txn_request
from raftd.shared.pb.rpc_pb2 import Compare
lazy from clientctl.recipes.queue.keys import Claim

JOB_DELAY_MAX_S: Final = 100 * 366 * 24 * 3600
"""The longest delay of a job."""


def error_text(error: BaseException) -> str:
    """Return what is stored as a job's last error. Call it on the program's own thread."""
    if isinstance(error, trio.Cancelled) or type(error).__name__ == "CancelledError":
        return "the worker was cancelled"
    # Unlike `str`, this survives a broken `__str__`.
    return "".join(traceback.format_exception_only(error)).strip()


def delay_of(delay: Duration, name: str) -> float:
    """Return the seconds of a delay. Raises TypeError or ValueError."""
    if not 0 <= (delay_s := seconds_of(delay, name)) <= JOB_DELAY_MAX_S:
        raise ValueError(f"{name} must be between 0 and a hundred years, but is {delay_s:g} s")
    return delay_s


class Job:
    """A job that this worker has claimed. A handler of `Queue.work` gets it, and it is the value of a
    `with queue.take()` block.

    `value` is what was put, and `id` is what `Queue.put` returned. `attempts` counts how many times the job
    has been taken, so it is 1 the first time. An attempt whose worker has died counts too. `failures` is the
    number of earlier attempts that have failed, which leaves out those that `retry_after` has postponed.
    """

    def __init__(self, claim: Claim, lease: Lease) -> None:
        job = claim.job
        self.id = (claim.attempts.name or claim.position).decode(errors="backslashreplace")
        self.value = job.value
        # Jobs that the earliest clients have put have no record of attempts. Each attempt has written a new
        # version of their key instead.
        self.attempts = claim.attempts.begun + job.version - 1
        self.failures = max(0, self.attempts - 1 - claim.outcome.postponed)
        # The remaining attributes are internal to the queue.
        self.key = job.key
        self.lease = lease
        self.operations: list[Operation] = []
        self.is_done = self.has_ended = False
        self.error = ""
        self.retry_delay_s: float | None = None
        self._claim = HeldKey(claim.held, lease)
        self._process_id = os.getpid()

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempts}, {len(self.value)} bytes>"

    @property
    def held(self) -> Compare:
        """A condition for `Client.txn` that is true only while this worker has the job."""
        return self._claim.condition

    @property
    def lost(self) -> bool:
        """True if the block has ended, or the job's lease or claim is lost. Always true in a forked child,
        because the job belongs to the parent."""
        return self.has_ended or os.getpid() != self._process_id or self._claim.is_deleted or self.lease.lost

    def on_success(self, *operations: Operation) -> None:
        """Add writes, built with `clientctl.requests`, to the transaction that removes the job when its block
        ends without an exception. They happen exactly once, however many times the job is attempted.

        Raises `LeaseLost` if the job is lost.
        """
        self._raise_if_lost()
        txn_request([], operations)  # a wrong argument raises here, not at the end of the block
        self.operations += operations

    def retry_after(self, delay: Duration) -> None:
        """Return the job to the queue when its block ends, with or without an exception, and make it
        available again after `delay`. The writes of `on_success` are dropped. Raises `LeaseLost` if the job
        is lost.

        Unless the block also raises an exception, this does not count as a failure."""
        self._raise_if_lost()
        self.retry_delay_s = delay_of(delay, "delay")

    def _raise_if_lost(self) -> None:
        if self.lost:
            raise lease_lost(self.lease.id)
