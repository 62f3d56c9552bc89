"""The data plane to one node: a connection, and a session stream for reads.

A link gets calls while its node's watch is up (`proxyd.cluster.leader_watch` runs it). A read that the node
does not answer fails with UNAVAILABLE, at once if the stream breaks, and `proxyd.routing.reads` retries it on
another node. Writes have their own stream on the same connection (`proxyd.cluster.leader_link`).

Every node has a link, so that a proxy need not connect to a new leader.
"""

import math
import random
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Protocol

import trio
from google.protobuf.descriptor import MethodDescriptor

from proxyd import config
from proxyd.cluster.dial import Channel, Dial
from proxyd.cluster.permanent_errors import Refused, ignore, is_permanent
from raftd.shared import errors
from raftd.shared.discovery.server_check import WrongServer
from raftd.shared.errors import Status
from raftd.shared.limits import RETRY_S
from raftd.shared.metadata import SMALL_REPLIES
from raftd.shared.session.driver import SESSION_STREAM, Attempt, keep_driving
from raftd.shared.session.limits import COMMAND_BYTES_OVERHEAD
from raftd.shared.session.messages import failure_fields
from raftd.shared.session.pipeline import DriveResult, Pipeline
from raftd.shared.session.reads import FinishReads, WaitingRead
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised
from raftd.shared.tasks.running_calls import RunningCalls
from raftd.shared.transport.stream import MessageStream

MOVED = errors.Error(errors.UNAVAILABLE, "proxyd: the node does not answer")


class HasLinks(Protocol):
    """Provides the current links to nodes, by address."""

    @property
    def links(self) -> Mapping[str, NodeLink]: ...


class NodeLink:
    """Reads and calls to the node at `address`. If `dial` connects to another server than expected,
    `fallback` is used from then on."""

    def __init__(self, address: str, dial: Dial, fallback: Dial | None = None) -> None:
        self.address = address
        self._dial = dial
        self._fallback = fallback or dial
        self._pipeline = Pipeline(config.READ_LIMITS, keep_reads=False)
        self._channel: Channel | None = None
        self._scope = trio.CancelScope()
        self._calls = RunningCalls()
        self._is_broken = trio.Event()

    @property
    def is_connected(self) -> bool:
        return self._pipeline.is_connected

    @property
    def received_bytes(self) -> int:
        """The bytes of read replies received, counted like `MessageStream.received_bytes`."""
        return self._pipeline.received_bytes

    def offer_reads(self, reads: Sequence[WaitingRead], finish: FinishReads) -> bool:
        """Queue reads, whose results go to `finish`. Return False if this link is full."""
        size = sum([len(read.request) for read in reads]) + COMMAND_BYTES_OVERHEAD * len(reads)
        if not self._pipeline.has_capacity(size, len(reads)):
            return False
        self._pipeline.take_reads(reads, finish)
        return True

    async def unary(
        self,
        method: MethodDescriptor,
        request: bytes,
        deadline: float,
        metadata: Mapping[str, str] | None,
        *,
        as_chunks: bool = False,
    ) -> Any:
        """Make one call and return its serialized reply. Raises Status, UNAVAILABLE without a connection."""
        timeout = None if deadline == math.inf else max(0.001, deadline - current_time())
        with self._calls:
            return await self._current_channel().unary(
                method, request, timeout=timeout, raw=True, metadata=metadata, as_chunks=as_chunks
            )

    def stream(
        self, method: MethodDescriptor, request: Any = None, *, metadata: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[MessageStream]:
        """Open a stream on this link's connection. Raises Status UNAVAILABLE if there is none."""
        return self._calls.counting(self._current_channel().stream(method, request, metadata=metadata))

    def _current_channel(self) -> Channel:
        if self._channel is None:
            raise MOVED.status()
        return self._channel

    async def wait_until_broken(self) -> None:
        """Wait until the connection next fails."""
        self._is_broken = trio.Event()
        await self._is_broken.wait()

    def give_up_reads(self) -> None:
        """Fail the pending reads, so that they are retried on other nodes."""
        self._pipeline.end_all(*MOVED)

    async def run(self) -> None:
        """Keep the stream up until `close`."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    start_supervised(nursery, self._pipeline.run, self._keep_dialling)
        finally:
            self.give_up_reads()

    async def _keep_dialling(self) -> None:
        while True:
            try:
                with suppress(Status, OSError):  # the node's watch reports the loss; just retry here
                    async with self._dial(self.address) as self._channel:
                        await keep_driving(self._pipeline, self)
            finally:
                self._channel = None
            self.give_up_reads()
            await trio.sleep(redial_pause_s())

    async def drain(self) -> None:
        """Like `close`, but first let the running calls end. If the node hangs, the pings end them."""
        self.give_up_reads()
        await self._calls.wait_drained()
        self.close()

    def close(self) -> None:
        """Close the connection after the node's watch has ended. Its reads are retried elsewhere."""
        self._scope.cancel()
        self.give_up_reads()

    async def next_attempt(self) -> Attempt:
        """See `raftd.shared.session.driver.Route`."""
        return Attempt(self._current_channel().stream(SESSION_STREAM, metadata={SMALL_REPLIES: "true"}))

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        end_if_refused(self._pipeline, error := result.error)
        if isinstance(error, WrongServer):
            self._dial = self._fallback
        elif (
            error is not None and error.code == errors.UNAVAILABLE and not errors.USERS_CHANGED.matches(error)
        ):
            self._is_broken.set()
        self.give_up_reads()
        # Enabling authentication ends the stream. The other calls on the connection must survive that.
        return error is not None and errors.USERS_CHANGED.matches(error)


def end_if_refused(pipeline: Pipeline, error: Status | None, refused: Refused = ignore) -> None:
    """Fail all operations with their stream's error, if that error is permanent."""
    if error is not None and is_permanent(error):
        refused(error)
        pipeline.end_all(*failure_fields(error))


def redial_pause_s() -> float:
    """Return a jittered pause, so that many proxies do not reconnect in lockstep."""
    return RETRY_S * random.uniform(*config.REDIAL_JITTER)
