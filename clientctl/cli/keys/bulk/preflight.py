"""Finds out, before an import writes anything, whether the cluster would refuse one of its records.

etcd's API has no dry run, and a client can read neither the server's size limit nor its own permissions. So
these checks send real writes that are built to have no effect, and look at how the server rejects them. A
put's *guard* is the comparison that makes it depend on the key's mod revision.
"""

import re
from functools import partial
from typing import Final

from clientctl.cli.keys.bulk.batch_leases import random_lease_id
from clientctl.cli.keys.bulk.calls import Batch, Calls, Refused
from clientctl.cli.keys.bulk.key_files import Record
from clientctl.recipes.guarded_writes import halves
from clientctl.recipes.queue import positions
from clientctl.requests import compare, put_request, range_request, txn_request

_LEASE_BYTES: Final = 10
"""How much larger a put becomes with a lease from `random_lease_id`."""
_UNREACHED_REVISION: Final = (1 << 63) - 1
_JOB: Final = re.compile(rb"/jobs/(%b)\Z" % positions.PATTERN)
_OVERTAKEN: Final = (
    "new jobs would overtake this one, because its position in the queue is a revision that this cluster "
    "has not reached yet; exclude the queue, or migrate it with `snapshot save` and a restore"
)


def txn_bytes(record: Record) -> int:
    """Return the size of a record's put and guard, not counting the few bytes of protobuf's framing."""
    return 2 * len(record.key) + len(record.value) + (_LEASE_BYTES if record.ttl else 0)


async def check_size(calls: Calls, record: Record) -> None:
    """Check that the server accepts this record's put with its guard. Raises `Refused`."""
    put = put_request(record.key, record.value, lease=random_lease_id() if record.ttl else 0)
    # This guard is never true, and is as large as the largest real guard.
    guard = compare(record.key, "mod", "=", _UNREACHED_REVISION)
    await calls.transact([record], txn_request([guard], [put]))


async def check_permission(calls: Calls, batch: Batch) -> None:
    """Check that the user may write these keys. Raises `Refused` for the first one that is forbidden.

    The server checks the permissions for both branches of a transaction, so the puts go into a branch that
    never runs.
    """
    never_true = compare(batch[0].key, "mod", "<", 0)
    puts = [put_request(record.key, b"") for record in batch]
    if await calls.transact(batch, txn_request([never_true], puts)) is None:
        for half in halves(batch):
            await check_permission(calls, half)


async def check_order_of_jobs(calls: Calls, batch: Batch) -> None:
    """Check that imported jobs of a queue stay ahead of jobs that are added later. Raises `Refused`.

    A ready job's key contains the revision at which it was added, and this cluster's revision may be lower.
    """
    ready_jobs = []
    for record in batch:
        if (job := _JOB.search(record.key)) and job[1] < positions.DELAYED_START:
            ready_jobs.append((job[1], record))
    if not ready_jobs:
        return
    last_position, last_job = max(ready_jobs)
    reply = await calls.make(
        partial(calls.client.execute_range, range_request(last_job.key, count_only=True))
    )
    if last_position > positions.first_position(reply.header.revision + 1):
        raise Refused(last_job, _OVERTAKEN)
