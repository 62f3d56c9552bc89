"""The loop that opens a session stream, drives a pipeline on it, and retries; for all programs."""

from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Final, NamedTuple, Protocol

from raftd.shared.errors import Status
from raftd.shared.pb import session_pb2
from raftd.shared.session.pipeline import DriveResult, Pipeline
from raftd.shared.transport.stream import MessageStream, StreamEnded

SESSION_STREAM: Final = session_pb2.DESCRIPTOR.services_by_name["Session"].methods_by_name["Stream"]


class Attempt(NamedTuple):
    """A stream to be opened. `scope` cancels its block when another server has become the right one. For the
    last field, see `Pipeline.drive`."""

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
    while True:
        result = DriveResult()
        try:
            attempt = await route.next_attempt()
            with attempt.scope:
                async with attempt.stream as stream:
                    result = await pipeline.drive(
                        stream, leave_when_unavailable=attempt.leave_when_unavailable
                    )
        except Status as error:
            result = DriveResult(error=error)
        except (OSError, StreamEnded):
            pass  # like a stream that has ended without a reason
        if not await route.on_attempt_ended(result):
            return
