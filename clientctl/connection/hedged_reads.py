"""Sends an overdue read to another endpoint too, and switches to that endpoint if it answers first.

The copy is called a *hedge*, and `raftd.shared.session.hedging` decides when a read is overdue. Only the
oldest read is hedged; the other reads follow if the session stream switches.
"""

import math
from collections.abc import Callable
from functools import partial

import trio
from google.protobuf.message import DecodeError

from clientctl.connection.fork_detection import Seen
from clientctl.connection.link import KV
from clientctl.connection.shared_link import SharedLink
from raftd.shared.errors import PERMISSION_DENIED, Status
from raftd.shared.lineage import differ
from raftd.shared.metadata import MIN_REVISION
from raftd.shared.pb.rpc_pb2 import RangeRequest, TxnRequest
from raftd.shared.session.hedging import REFUSALS, Hedging, may_be_costly
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.reads import WaitingRead


class HedgedReads:
    """Watches the pipeline from one task, `run`, but only while it has operations."""

    def __init__(self, link: SharedLink, pipeline: Pipeline, seen: Seen) -> None:
        self._link = link
        self._pipeline = pipeline
        self._seen = seen
        self._hedging = Hedging()
        self._has_work = trio.Event()

    def wake(self) -> None:
        """Call this before adding an operation to the pipeline."""
        self._has_work.set()

    async def run(self) -> None:
        """Run until cancelled."""
        while self._link.has_several_addresses:
            if not len(self._pipeline):
                self._has_work = trio.Event()
                await self._has_work.wait()
            await trio.sleep(self._hedging.overdue_after_s / 2)
            if (oldest := self._pipeline.oldest_read()) is None:
                # No read has waited, which counts as an immediate answer.
                self._hedging.on_answered(0.0)
            else:
                await self._hedge_while_overdue(*oldest)

    async def _hedge_while_overdue(self, number: int, read: WaitingRead) -> None:
        """Wait until a read has ended, and ask one more endpoint whenever it is overdue again."""
        pipeline, hedging = self._pipeline, self._hedging
        tried = {self._link.address}
        began = trio.current_time()
        waiting_since = began
        # A large write is acknowledged only now and then, and a hedge may be answered in between. So
        # `_move_to` measures the writes' progress from the beginning of this wait.
        move_to = partial(self._move_to, pipeline.moved_bytes(), pipeline.has_commands_in_flight)
        async with trio.open_nursery() as hedges:
            while True:
                received, served = pipeline.received_bytes, pipeline.replies_served
                await trio.sleep(hedging.overdue_after_s / 2)
                if pipeline.oldest_read() != (number, read):
                    break
                pipeline.moved_bytes()  # sample it now, while an upload may be in flight
                now = trio.current_time()
                # If a large reply is already arriving, a hedge would only compete with it for bandwidth.
                is_arriving = pipeline.received_bytes > received and pipeline.replies_served == served
                if is_arriving or (hedges.child_tasks and may_be_costly(read)) or not pipeline.is_connected:
                    waiting_since = now
                tried.add(self._link.address)
                other = next((address for address in self._link.addresses if address not in tried), None)
                if other and now - waiting_since >= hedging.overdue_after_s:
                    tried.add(other)
                    waiting_since = now
                    hedges.start_soon(self._send_hedge, other, number, read, move_to)
            hedges.cancel_scope.cancel()
        # The read ended at some time during the last sleep, so do not count that sleep.
        hedging.on_answered(trio.current_time() - began - hedging.overdue_after_s / 2)

    async def _send_hedge(
        self, address: str, number: int, read: WaitingRead, move_to: Callable[[str], None]
    ) -> None:
        method, request_type = (KV["Txn"], TxnRequest) if read.txn else (KV["Range"], RangeRequest)
        metadata = {MIN_REVISION: str(read.min_revision)} if read.min_revision else None
        try:
            async with self._link.dial(address) as link:
                timeout_s = None if read.deadline == math.inf else read.deadline - trio.current_time()
                reply = await link.unary(
                    method, request_type.FromString(read.request), timeout=timeout_s, metadata=metadata
                )
        except (Status, DecodeError) as error:
            # PERMISSION_DENIED is no answer to the read: a node may deny a certificate that a proxy accepts,
            # with the same error as for a forbidden key.
            is_refusal = isinstance(error, Status) and error.code in REFUSALS - {PERMISSION_DENIED}
            if is_refusal and self._pipeline.oldest_read() == (number, read):
                # The session stream repeats the read at that endpoint, after checking its lineage.
                move_to(address)
        else:
            # A proxy does not know which revision this client has seen, so its reply may be too old.
            header = reply.header
            is_current = header.revision >= read.min_revision and not differ(
                self._seen.cluster_id, header.cluster_id
            )
            if is_current and self._pipeline.settle_read(number, reply.SerializeToString()):
                move_to(address)

    def _move_to(self, moved_bytes: int, had_writes: bool, address: str) -> None:
        """Switch to `address`, unless writes are making progress. A switch resends the writes in flight,
        which only slows down a write that is being transferred or has been resent already. `moved_bytes` and
        `had_writes` were sampled when the read began to wait."""
        pipeline = self._pipeline
        is_progressing = pipeline.is_draining or pipeline.moved_bytes() != moved_bytes
        if not ((had_writes or pipeline.has_commands_in_flight) and is_progressing):
            self._link.move_to(address)
