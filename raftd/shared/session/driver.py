"""The loop that opens a session stream, drives a pipeline on it, and retries. All programs use it.

To *drive* a pipeline is to send its operations on a stream, and to receive their results. A stream that the
pipeline has left then *drains*: it stays open for the results that its server still owes.
"""

from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Final, NamedTuple, Protocol

import trio

from raftd.shared.errors import Status
from raftd.shared.pb import session_pb2
from raftd.shared.session.draining import Drain
from raftd.shared.session.pipeline import DriveResult, Pipeline
from raftd.shared.transport.stream import MessageStream, StreamEnded

SESSION_STREAM: Final = session_pb2.DESCRIPTOR.services_by_name["Session"].methods_by_name["Stream"]


class Attempt(NamedTuple):
    """A stream to be opened. `scope` is cancelled when the pipeline should move to another server; the
    stream then drains (`raftd.shared.session.draining`). For the last field, see `Pipeline.drive`."""

    stream: AbstractAsyncContextManager[MessageStream]
    scope: AbstractContextManager[object] = nullcontext()
    leave_when_unavailable: bool = False


class Route(Protocol):
    """Chooses the server for a pipeline."""

    async def next_attempt(self) -> Attempt:
        """Wait until a stream is needed, and return it. Raises Status if there is no server."""

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        """React to the end of an attempt, and pause before the next. Return False to make no more."""


async def keep_driving(pipeline: Pipeline, route: Route) -> None:
    """Drive `pipeline` on one stream after another, until `route` gives up. Its `run` must be running."""
    async with trio.open_nursery() as streams:
        while await route.on_attempt_ended(await _drive_next(pipeline, route, streams)):
            pass
        streams.cancel_scope.cancel()


async def _drive_next(pipeline: Pipeline, route: Route, streams: trio.Nursery) -> DriveResult:
    try:
        attempt = await route.next_attempt()
    except (Status, OSError, StreamEnded) as error:
        return _result_of(error)
    stream = _DrivenStream(pipeline, attempt)
    streams.start_soon(stream.run)
    with attempt.scope:
        await stream.is_left.wait()
    if not stream.is_left.is_set():
        stream.leave()
        await stream.is_left.wait()
    return stream.result


class _DrivenStream:
    """Opens one stream, drives it and drains it. It needs a task of its own, to outlast its attempt."""

    def __init__(self, pipeline: Pipeline, attempt: Attempt) -> None:
        self.result = DriveResult()
        self.is_left = trio.Event()
        """Set when the pipeline is free for the next stream."""
        self._pipeline = pipeline
        self._attempt = attempt
        self._in_use = trio.CancelScope()
        """Covers the opening of the stream, and then its driving."""

    def leave(self) -> None:
        self._in_use.cancel()

    async def run(self) -> None:
        pipeline, attempt, draining = self._pipeline, self._attempt, trio.CancelScope()
        drain = Drain(draining.cancel)
        try:
            with self._in_use:
                async with attempt.stream as stream:
                    with trio.CancelScope() as self._in_use:
                        self.result = await pipeline.drive(
                            stream, leave_when_unavailable=attempt.leave_when_unavailable, drain=drain
                        )
                    if drain.owed:
                        self.is_left.set()
                        with draining:
                            await pipeline.drain(stream, drain)
        except (Status, OSError, StreamEnded) as error:
            self.result = _result_of(error)
        finally:
            pipeline.end_drain(drain)
        self.is_left.set()


def _result_of(error: Exception) -> DriveResult:
    """An error other than a Status is like a stream that has ended without a reason."""
    return DriveResult(error=error if isinstance(error, Status) else None)
