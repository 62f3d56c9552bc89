"""Compares the records of an import with a cluster, and writes them.

Each step takes a batch of records in the order of their keys, and treats the range from the first key to the
last as a whole, which is much cheaper than key by key. That range may be too full, be forbidden in part, or
change meanwhile, and the server's limits may be lower than usual. In each case, the batch is split in two.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

import trio

from clientctl.cli.keys.bulk.key_files import Record
from clientctl.client import Client
from clientctl.config import ROUND_PAUSE_S
from clientctl.errors import InvalidRequest, KeyValueError, NotDone
from clientctl.requests import compare, put_request, range_request, txn_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import Compare

IMPORT_ATTEMPTS_MAX: Final = 100
"""How often `import` tries to write a key while others write it, or keys beside it."""
IMPORT_RETRY_S: Final = 60.0
"""How long `import` waits for a cluster that has stopped answering."""

Batch = Sequence[Record]

_SPLITTING_CODES: Final = (errors.INVALID_ARGUMENT, errors.PERMISSION_DENIED, errors.RESOURCE_EXHAUSTED)
_DIFFERS: Final = (
    "the cluster has a different value; --dry-run lists all such keys, and --overwrite replaces them"
)


class State(StrEnum):
    """How a record compares with the cluster."""

    NEW = "new"
    DIFFERENT = "different"
    EQUAL = "equal"


class _Found(NamedTuple):
    """The states of a batch's records, which include all changes up to `revision`."""

    states: list[State]
    revision: int
    is_one_range: bool


class Refused(NotDone):
    """A record cannot be imported."""

    record: Record


def _refusal(record: Record, code: int, text: str) -> Refused:
    refused = Refused(code, text)
    refused.record = record
    return refused


class Loader:
    """The methods raise `Refused`, or the client's errors."""

    def __init__(self, client: Client, *, overwrites: bool) -> None:
        self._client = client
        self._overwrites = overwrites
        self._has_answered = False

    async def states_of(self, batch: Batch) -> list[State]:
        """Compare records with the cluster."""
        return (await self._read(batch)).states

    async def check(self, batch: Batch) -> Batch:
        """Return the records that have to be written, once it is clear that their keys may be."""
        if due := self._due(batch, await self.states_of(batch)):
            await self.check_writing(due)
        return due

    async def check_writing(self, batch: Batch, *, with_values: bool = False) -> None:
        """Have the server judge these puts, in a branch of a transaction that never runs."""
        puts = [put_request(record.key, record.value if with_values else b"") for record in batch]
        request = txn_request([compare(batch[0].key, "mod", "<", 0)], puts, [])
        if await self._call_for(batch, partial(self._client.execute_txn, request)) is None:
            for half in _halves(batch):
                await self.check_writing(half, with_values=with_values)

    async def write(self, batch: Batch) -> Counter[State]:
        """Give the keys their values, and return the states in which they were found."""
        found = await self._read(batch)
        await self._write(batch, found, IMPORT_ATTEMPTS_MAX)
        return Counter(found.states)

    async def _read(self, batch: Batch) -> _Found:
        request = range_request(*_span(batch), limit=2 * len(batch))
        reply = await self._call_for(batch, partial(self._client.execute_range, request))
        if reply is None or reply.more:
            first, second = [await self._read(half) for half in _halves(batch)]
            return _Found(first.states + second.states, first.revision, is_one_range=False)
        values = {pair.key: pair.value for pair in reply.kvs}
        states = [
            State.NEW if key not in values else State.EQUAL if values[key] == value else State.DIFFERENT
            for key, value, _, _ in batch
        ]
        return _Found(states, reply.header.revision, is_one_range=True)

    def _due(self, batch: Batch, states: list[State]) -> Batch:
        if State.DIFFERENT in states and not self._overwrites:
            raise _refusal(batch[states.index(State.DIFFERENT)], errors.ABORTED, _DIFFERS)
        return [record for record, state in zip(batch, states, strict=True) if state is not State.EQUAL]

    async def _write(self, batch: Batch, found: _Found, attempts_left: int) -> None:
        if not (due := self._due(batch, found.states)):
            return
        if not attempts_left:
            raise _refusal(due[0], errors.ABORTED, "another program keeps writing it")
        leases = {0: 0}
        for ttl in {record.ttl for record in due if record.ttl}:
            leases[ttl] = (await self._call(partial(self._client.lease_grant, ttl))).ID
        # A server reads all keys in a condition's range, while other writes wait.
        parts = [due] if found.is_one_range else [[record] for record in due]
        # These also make the retry harmless, if a first attempt has succeeded unnoticed.
        conditions = [_is_untouched(part, found.revision) for part in parts]
        puts = [put_request(record.key, record.value, lease=leases[record.ttl or 0]) for record in due]
        reply = await self._call_for(
            due, partial(self._client.execute_txn, txn_request(conditions, puts, []))
        )
        if reply is None or not reply.succeeded:
            for half in _halves(due):
                await self._write(half, await self._read(half), attempts_left - 1)

    async def _call_for[Value](self, batch: Batch, call: Callable[[], Awaitable[Value]]) -> Value | None:
        """Make a call about these records. Return None if it is refused, but may work for fewer."""
        try:
            return await self._call(call)
        except NotDone as error:
            if error.code not in _SPLITTING_CODES or errors.NO_SPACE.matches(error):
                raise
            if len(batch) == 1:
                raise _refusal(batch[0], error.code, error.text) from None
            return None

    async def _call[Value](self, call: Callable[[], Awaitable[Value]]) -> Value:
        """Once the cluster has answered, outlast a failover that takes longer than one call's timeout."""
        deadline = trio.current_time() + IMPORT_RETRY_S
        while True:
            try:
                reply = await call()
            except KeyValueError as error:
                is_refusal = isinstance(error, InvalidRequest) or error.code == errors.RESOURCE_EXHAUSTED
                is_final = is_refusal and not errors.TOO_MANY_REQUESTS.matches(error)
                if is_final or not self._has_answered or trio.current_time() > deadline:
                    raise
                await trio.sleep(ROUND_PAUSE_S)
            else:
                self._has_answered = True
                return reply


def _span(batch: Batch) -> tuple[bytes, bytes | None]:
    return batch[0].key, batch[-1].key + b"\0" if len(batch) > 1 else None


def _is_untouched(batch: Batch, revision: int) -> Compare:
    condition = compare(batch[0].key, "mod", "<", revision + 1)
    condition.range_end = _span(batch)[1] or b""
    return condition


def _halves(batch: Batch) -> list[Batch]:
    middle = len(batch) // 2
    return [batch[:middle], batch[middle:]] if middle else [batch]
