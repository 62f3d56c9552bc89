"""Writes the records of an import, one batch at a time.

A batch is first compared with the cluster. One transaction then writes the records that differ, provided that
none of their keys has changed since the comparison. That condition also makes it safe to resend the
transaction after a lost reply.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import trio

from clientctl.cli.keys.bulk.batch_leases import BatchLeases
from clientctl.cli.keys.bulk.calls import Batch, Calls, Refused
from clientctl.cli.keys.bulk.comparing import Found, State, compare_all
from clientctl.cli.keys.bulk.preflight import check_order_of_jobs, check_permission
from clientctl.cli.keys.bulk.tally import Tally
from clientctl.errors import InvalidRequest
from clientctl.recipes.guarded_writes import write_in_batches
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import Compare, TxnRequest

IMPORT_ATTEMPTS_MAX: Final = 100
"""How many times `import` tries to write a key that another program keeps changing."""

_DIFFERS: Final = (
    "the cluster has a different value, or the key has a TTL on only one side; --dry-run lists all such "
    "keys, and --overwrite replaces them"
)


async def check_batch(calls: Calls, batch: Batch, *, overwrites: bool) -> Batch:
    """Return the records that need writing, without writing any. Raises `Refused` if one of them could not be
    written, or the client's errors."""
    to_write = [
        found.record for found in _records_to_write(await compare_all(calls, batch), overwrites=overwrites)
    ]
    if to_write:
        await check_order_of_jobs(calls, to_write)
        await check_permission(calls, to_write)
    return to_write


async def write_batch(calls: Calls, tally: Tally, batch: Batch, *, overwrites: bool) -> None:
    """Give the keys their values, and add them to the tally. Raises `Refused`, or the client's errors."""
    writer = _BatchWriter(calls, tally, overwrites=overwrites)
    if contended := await write_in_batches(batch, writer.try_write, attempts_max=IMPORT_ATTEMPTS_MAX):
        raise Refused(contended[0], "another program keeps writing it")


def _records_to_write(compared: Sequence[Found], *, overwrites: bool) -> list[Found]:
    """Return the records that need writing. Raises `Refused` if one would replace an existing key and
    `overwrites` is not set."""
    for found in compared:
        if found.state is State.DIFFERENT and not overwrites:
            raise Refused(found.record, _DIFFERS)
    return [found for found in compared if found.state is not State.EQUAL]


class _BatchWriter:
    """Makes the attempts to write one batch, or parts of it."""

    def __init__(self, calls: Calls, tally: Tally, *, overwrites: bool) -> None:
        self._calls = calls
        self._tally = tally
        self._overwrites = overwrites
        self._ttl_min_s = 0
        """The minimum TTL of new leases. It is increased whenever a lease expires before its transaction is
        executed."""

    async def try_write(self, batch: Batch) -> Batch:
        """Compare the records and write those that differ. Return the ones that remain to be written."""
        compared = await compare_all(self._calls, batch)
        self._tally.count([found for found in compared if found.state is State.EQUAL])
        to_write = _records_to_write(compared, overwrites=self._overwrites)
        if to_write and not await self._write_with_leases(to_write):
            return [found.record for found in to_write]
        self._tally.count(to_write)
        return []

    async def _write_with_leases(self, to_write: Sequence[Found]) -> bool:
        """Grant the leases that the records need, and send the transaction. Return True if it succeeded."""
        ttls = {found.record.ttl for found in to_write if found.record.ttl}
        leases = BatchLeases(self._calls, ttls, self._ttl_min_s)
        began_at = trio.current_time()
        is_written = False
        try:
            await leases.grant()
            is_written = await self._send(to_write, leases.ids)
        except InvalidRequest as error:
            if not errors.LEASE_NOT_FOUND.matches(error):
                raise
            self._lengthen_leases(min(ttls), took_s=math.ceil(trio.current_time() - began_at))
        finally:
            if ttls and not is_written:
                await leases.revoke_unused()
        return is_written

    def _lengthen_leases(self, shortest_ttl_s: int, took_s: int) -> None:
        """React to a lease that was gone when its transaction arrived. The keys may then expire late, which
        is better than not being imported."""
        granted_s = max(shortest_ttl_s, self._ttl_min_s)
        # Double the TTL, but to no more than twice the time that an attempt takes.
        self._ttl_min_s = 2 * min(granted_s, took_s)

    async def _send(self, to_write: Sequence[Found], lease_by_ttl: Mapping[int, int]) -> bool:
        request = TxnRequest()
        for record, _, revision in to_write:
            lease = lease_by_ttl[record.ttl] if record.ttl else 0
            # The request is built in place, because `txn_request` would copy each value twice.
            request.compare.add(key=record.key, target=Compare.MOD, mod_revision=revision)
            request.success.add(request_put={"key": record.key, "value": record.value, "lease": lease})
        reply = await self._calls.make_for(
            [found.record for found in to_write],
            partial(self._calls.client.execute_txn, request),
            on_unknown=partial(self._tally.doubt, to_write),
        )
        return reply is not None and reply.succeeded
