"""Makes the calls of an import, each for one batch of records."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from clientctl.cli.keys.bulk.key_files import Record
from clientctl.client import Client
from clientctl.config import LeaseLimits
from clientctl.errors import KeyValueError, NoSpace, NotDone, OutcomeUnknown
from clientctl.handles.failures import cluster_failures
from clientctl.recipes.guarded_writes import NO_ROOM_FOR_GUARD, may_exceed_a_limit
from clientctl.recipes.outages import Outages, is_too_large
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse

IMPORT_RETRY_S: Final = 60.0
"""How long `import` waits for a cluster that has stopped answering."""

type Batch = Sequence[Record]


class Refused(Exception):
    """A record cannot be imported, for the reason in `text`."""

    def __init__(self, record: Record, text: str) -> None:
        super().__init__(text)
        self.record = record
        self.text = text


class Calls:
    """Wraps the client's calls with retries. The methods raise the client's errors. Once the cluster has
    answered, they retry during an outage."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._has_answered = False
        # The client's own retries end after the dial timeout, and a restart can take longer than that.
        self._outages = Outages(lambda: self._has_answered, LeaseLimits(), cluster_failures())

    async def make[Value](
        self, call: Callable[[], Awaitable[Value]], on_unknown: Callable[[], None] = lambda: None
    ) -> Value:
        """Make an idempotent call. Call `on_unknown` after each attempt that may have had an effect."""

        async def attempt() -> Value:
            try:
                return await call()
            except OutcomeUnknown:
                on_unknown()
                raise

        reply = await self._outages.retry_transient(
            attempt, trio.current_time() + IMPORT_RETRY_S, _fail_if_full
        )
        self._has_answered = True
        return reply

    async def make_for[Value](
        self,
        batch: Batch,
        call: Callable[[], Awaitable[Value]],
        on_unknown: Callable[[], None] = lambda: None,
    ) -> Value | None:
        """Like `make`, for a call about `batch`. Return None if the server refuses it but might accept fewer
        records: its limits may be lower than usual, or just one key may be forbidden. If the batch is a
        single record, raise `Refused` instead."""
        try:
            return await self.make(call, on_unknown)
        except NotDone as error:
            if not (may_exceed_a_limit(error) or error.code == errors.PERMISSION_DENIED):
                raise
            if len(batch) > 1:
                return None
            raise Refused(batch[0], NO_ROOM_FOR_GUARD if is_too_large(error) else error.text) from None

    async def transact(self, batch: Batch, request: TxnRequest) -> TxnResponse | None:
        """Like `make_for`, for a transaction that writes nothing."""
        return await self.make_for(batch, partial(self.client.execute_txn, request))


def _fail_if_full(error: KeyValueError) -> None:
    if isinstance(error, NoSpace):
        raise error
