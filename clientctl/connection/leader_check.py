"""Finds out whether operations are stalled because the cluster has no leader, so that their timeouts say so.

A server names that cause only just before the deadline, and its reply may come too late.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import trio

from clientctl.config import LEADER_CHECK_S
from clientctl.connection.link import LEADER_TABLE, Link
from clientctl.connection.shared_link import SharedLink
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.table_pb2 import WatchTableRequest
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.stream import StreamEnded

_Value = TypeVar("_Value")


class LeaderCheck:
    """Asks the pipeline's server for its leader, from one task, `run`, but only while it serves nothing."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._wanted = trio.Event()
        self._leaderless_until = -math.inf

    @property
    def is_leaderless(self) -> bool:
        """True if the server has just said that it knows no leader."""
        return trio.current_time() < self._leaderless_until

    def wake(self) -> None:
        """Call this before adding an operation to the pipeline."""
        self._wanted.set()

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            if not len(self._pipeline):
                self._wanted = trio.Event()
                await self._wanted.wait()
            served = self._pipeline.replies_served
            await trio.sleep(LEADER_CHECK_S)
            if len(self._pipeline) and self._pipeline.connected and served == self._pipeline.replies_served:
                with trio.move_on_after(LEADER_CHECK_S), suppress(Status, StreamEnded):
                    await self._ask()

    async def _ask(self) -> None:
        link = await self._link.get()
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            has_leader = (await stream.receive_all())[-1].leader
        # The answer counts until the next one is overdue.
        self._leaderless_until = -math.inf if has_leader else trio.current_time() + 2 * LEADER_CHECK_S


async def with_leader_check(link: Link, call: Callable[[], Awaitable[_Value]]) -> _Value:
    """Make a call on `link`, outside the pipeline. If it times out while that server knows no leader, the
    `Status` says so."""
    is_leaderless = False

    async def follow() -> None:
        nonlocal is_leaderless
        await trio.sleep(LEADER_CHECK_S)
        with suppress(Status, StreamEnded):
            async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
                while True:
                    is_leaderless = not (await stream.receive_all())[-1].leader

    async with trio.open_nursery() as tasks:
        tasks.start_soon(follow)
        try:
            return await call()
        except (Exception, KeyboardInterrupt) as error:  # the nursery would wrap it in a group
            failure = error
        finally:
            tasks.cancel_scope.cancel()
    if is_leaderless and isinstance(failure, Status) and _is_timeout(failure):
        raise Status(failure.code, f"{failure.text}: {errors.NO_LEADER.text}", failure.outcome)
    raise failure


def _is_timeout(status: Status) -> bool:
    return status.code == errors.DEADLINE_EXCEEDED or (status.code, status.text) == errors.TIMEOUT
