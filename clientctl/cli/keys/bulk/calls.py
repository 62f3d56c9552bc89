"""Makes the calls of an import, each about a batch of records."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from clientctl.cli.keys.bulk.key_files import Record
from clientctl.client import Client
from clientctl.config import LeaseLimits
from clientctl.errors import KeyValueError, NoSpace, NotDone, OutcomeUnknown
from clientctl.handles.failures import cluster_failures
from clientctl.recipes.outages import Outages
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse

IMPORT_RETRY_S: Final = 60.0
"""How long `import` waits for a cluster that has stopped answering."""

type Batch = Sequence[Record]

_SPLITTING_CODES: Final = (errors.INVALID_ARGUMENT, errors.PERMISSION_DENIED, errors.RESOURCE_EXHAUSTED)


class Refused(Exception):
    """A record cannot be imported, for the reason in `text`."""

    def __init__(self, record: Record, text: str) -> None:
        super().__init__(text)
        self.record = record
        self.text = text


class TooLarge(Refused):
    """A request for this record alone exceeds the server's limit."""


class Calls:
    """The methods raise the client's errors. Once the cluster has answered, they outlast an outage."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._has_answered = False
        # Those of the client give up after the dial timeout, which a restart can exceed.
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

        reply = await self._outages.outlast(attempt, trio.current_time() + IMPORT_RETRY_S, _fail_if_full)
        self._has_answered = True
        return reply

    async def make_for[Value](
        self,
        batch: Batch,
        call: Callable[[], Awaitable[Value]],
        on_unknown: Callable[[], None] = lambda: None,
    ) -> Value | None:
        """Like `make`, but return None if the call is refused and may work for fewer records, since the
        server's limits may be lower than usual, or only one key be forbidden. For one, raise `Refused`."""
        try:
            return await self.make(call, on_unknown)
        except NotDone as error:
            if error.code not in _SPLITTING_CODES or isinstance(error, NoSpace):
                raise
            if len(batch) > 1:
                return None
            is_too_large = errors.REQUEST_TOO_LARGE.matches(error) or error.code == errors.RESOURCE_EXHAUSTED
            raise (TooLarge if is_too_large else Refused)(batch[0], error.text) from None

    async def transact(
        self, batch: Batch, request: TxnRequest, on_unknown: Callable[[], None] = lambda: None
    ) -> TxnResponse | None:
        """`make_for` with a transaction."""
        return await self.make_for(batch, partial(self.client.execute_txn, request), on_unknown)


def _fail_if_full(trouble: KeyValueError) -> None:
    if isinstance(trouble, NoSpace):
        raise trouble


def halves[Item](items: Sequence[Item]) -> list[Sequence[Item]]:
    middle = len(items) // 2
    return [items[:middle], items[middle:]] if middle else [items]
