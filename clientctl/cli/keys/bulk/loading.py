"""Checks the records of an import, and writes them.

A transaction writes a batch if none of its keys has changed since they were compared, which also makes a
retry harmless. If it fails, each half of the batch is compared and tried again.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from clientctl.cli.keys.bulk.batch_leases import BatchLeases, random_lease_id
from clientctl.cli.keys.bulk.calls import Batch, Calls, Refused, TooLarge, halves
from clientctl.cli.keys.bulk.comparing import Found, State, compare_all, compare_one
from clientctl.cli.keys.bulk.key_files import Record
from clientctl.errors import InvalidRequest
from clientctl.recipes.queue import positions
from clientctl.requests import compare, put_request, range_request, txn_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import Compare, TxnRequest

IMPORT_ATTEMPTS_MAX: Final = 100
"""How often `import` tries to write a key while others write it."""

_LEASE_BYTES: Final = 10
"""What a random lease adds to a put."""
_JOB: Final = re.compile(rb"/jobs/(%b)\Z" % positions.PATTERN)
_DIFFERS: Final = (
    "the cluster has a different value, or only one of the two expires; --dry-run lists all such keys, and "
    "--overwrite replaces them"
)
_OVERTAKEN: Final = (
    "new jobs would overtake this one, whose place in its queue is a revision that this cluster has not "
    "reached; leave the queue out, or move it with `snapshot save` and a restore"
)


def put_bytes(record: Record) -> int:
    """Return the size of a record's put, but for the few bytes of its lengths."""
    return len(record.key) + len(record.value) + (_LEASE_BYTES if record.ttl else 0)


class Tally:
    """What an import has done."""

    def __init__(self) -> None:
        self.states: Counter[State] = Counter()
        """The states in which the keys that are in place were found."""
        self.in_doubt: dict[bytes, State] = {}
        """The same for the keys whose write has an unknown outcome."""
        self.unconfirmed = 0
        """How many of those were then found in place. They count as written, although others may have."""

    def doubt(self, due: Sequence[Found]) -> None:
        self.in_doubt.update((one.record.key, one.state) for one in due)

    def count(self, in_place: Sequence[Found]) -> None:
        for record, state, _ in in_place:
            if (earlier := self.in_doubt.pop(record.key, None)) and state is State.EQUAL:
                state = earlier
                self.unconfirmed += 1
            self.states[state] += 1


class Loader:
    """The methods raise `Refused`, or the client's errors."""

    def __init__(self, calls: Calls, tally: Tally, *, overwrites: bool) -> None:
        self._calls = calls
        self._client = calls.client
        self._tally = tally
        self._overwrites = overwrites

    async def check(self, batch: Batch) -> Batch:
        """Return the records that have to be written, once it is clear that their keys may be."""
        if due := [one.record for one in self._due(await compare_all(self._calls, batch))]:
            await self._check_order_of_jobs(due)
            await self._check_permission(due)
        return due

    async def check_size(self, record: Record) -> None:
        """Have the server judge a put of this record's size, which then fails for lack of its lease."""
        value = record.value if record.ttl else record.value[:-_LEASE_BYTES]
        request = put_request(record.key, value, lease=random_lease_id())
        try:
            await self._calls.make_for([record], partial(self._client.execute_put, request))
        except InvalidRequest as error:
            if not errors.LEASE_NOT_FOUND.matches(error):
                raise

    async def write(self, batch: Batch, attempts: int = 0, ttl_min_s: int = 0) -> None:
        """Give the keys their values, and add them to the tally. The other arguments are for retries."""
        found = await compare_all(self._calls, batch)
        self._tally.count([one for one in found if one.state is State.EQUAL])
        if not (due := self._due(found)):
            return
        if attempts == IMPORT_ATTEMPTS_MAX:
            raise Refused(due[0].record, "another program keeps writing it")
        records, began_at = [one.record for one in due], trio.current_time()
        leases = BatchLeases(self._calls, {record.ttl for record in records if record.ttl}, ttl_min_s)
        is_written = False
        try:
            await leases.grant()
            is_written = await self._try_writing(due, leases.ids)
        except InvalidRequest as error:
            if not errors.LEASE_NOT_FOUND.matches(error):
                raise
            # The transaction took longer than a lease lasts. A key may expire late, but never early.
            took_s = math.ceil(trio.current_time() - began_at)
            ttl_min_s = 2 * min(took_s, max(ttl_min_s, min(leases.ids)))
        finally:
            if leases.ids and not is_written:
                await leases.revoke_unused()
        for half in [] if is_written else halves(records):
            await self.write(half, attempts + 1, ttl_min_s)

    def _due(self, found: Sequence[Found]) -> Sequence[Found]:
        for one in found:
            if one.state is State.DIFFERENT and not self._overwrites:
                raise Refused(one.record, _DIFFERS)
        return [one for one in found if one.state is not State.EQUAL]

    async def _check_order_of_jobs(self, batch: Batch) -> None:
        jobs = [(job[1], record) for record in batch if (job := _JOB.search(record.key))]
        if ready := [job for job in jobs if job[0] < positions.DELAYED_START]:
            position, record = max(ready)
            reply = await self._calls.make(
                partial(self._client.execute_range, range_request(record.key, count_only=True))
            )
            if position > positions.first_position(reply.header.revision + 1):
                raise Refused(record, _OVERTAKEN)

    async def _check_permission(self, batch: Batch) -> None:
        """Have the server judge puts of these keys, in a branch of a transaction that never runs."""
        if len(batch) == 1:  # its key may be too long for a transaction
            await self.check_size(batch[0]._replace(value=b"", ttl=0))
            return
        never, puts = compare(batch[0].key, "mod", "<", 0), [put_request(record.key, b"") for record in batch]
        if await self._calls.transact(batch, txn_request([never], puts)) is None:
            for half in halves(batch):
                await self._check_permission(half)

    async def _try_writing(self, due: Sequence[Found], leases: Mapping[int, int]) -> bool:
        request, doubt = TxnRequest(), partial(self._tally.doubt, due)
        for (key, value, ttl, _), _, revision in due:
            # Built in place: `txn_request` copies each part twice.
            request.compare.add(key=key, target=Compare.MOD, mod_revision=revision)
            request.success.add(request_put={"key": key, "value": value, "lease": leases.get(ttl or 0, 0)})
        try:
            reply = await self._calls.transact([one.record for one in due], request, doubt)
        except TooLarge:
            due = [await self._put(due[0], request, doubt)]
        else:
            if reply is None or not reply.succeeded:
                return False
        self._tally.count(due)
        return True

    async def _put(self, due: Found, request: TxnRequest, doubt: Callable[[], None]) -> Found:
        """Send a transaction's only put by itself, since it fits only without the condition. Return what it
        has replaced."""
        put = partial(self._client.execute_put, request.success[0].request_put)
        reply = await self._calls.make_for([due.record], put, doubt)
        assert reply is not None
        try:
            return await compare_one(self._calls, due.record, reply.header.revision - 1)
        except InvalidRequest:  # that revision is compacted
            return due
