"""Finds out whether operations are stalled because their server has no leader, or the path to it is broken.
They then move to another endpoint, or their timeout errors report the cause.

A server reports that cause only just before the deadline, and its reply may come too late.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import trio

from clientctl.config import LEADER_SEARCH_S
from clientctl.connection.link import LEADER_TABLE, Dial, Link
from clientctl.connection.shared_link import SharedLink
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.pb.table_pb2 import WatchTableRequest
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.stream import StreamEnded

LEADER_CHECK_S: Final = 0.25
"""While a server serves none of a client's operations, the client asks it for its leader this often."""

SEARCH_ROUND_TRIPS = 3
"""Asking another server takes a round trip each for TCP, for TLS and for the question."""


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
            # The pipeline may have no stream yet, because the server does not even name its lineage.
            is_connected = self._pipeline.is_connected or self._link.is_connected
            if len(self._pipeline) and is_connected and served == self._pipeline.replies_served:
                await self._check()

    async def _check(self) -> None:
        link, leader = await self._link.get(), None
        async with trio.open_nursery() as asking:
            asking.start_soon(self._leave_if_silent, link, asking.cancel_scope)
            leader = await leader_known_at(link)
            asking.cancel_scope.cancel()
        if leader is None:
            return
        self._link.reached()
        self._leaderless_until = -math.inf if leader else math.inf
        if not leader:
            # Leaving without a better server would restart serializable reads, which this one can answer.
            others = [address for address in self._link.addresses if address != self._link.address]
            if better := await find_leader(self._link.dial, others):
                self._link.not_leader(link, better, is_probed=True)
            # The answer counts until the next one is overdue.
            self._leaderless_until = -math.inf if better else trio.current_time() + 2 * LEADER_CHECK_S

    async def _leave_if_silent(self, link: Link, question: trio.CancelScope) -> None:
        """Unless `question` is answered in time, give it up. Leave the connection if nothing has moved on it,
        and another server answers promptly: if this machine's own link is slow, it is slow to all of them."""
        shared, better, moved_bytes = self._link, None, self._pipeline.moved_bytes()
        await trio.sleep(LEADER_CHECK_S)
        answer_due_at = trio.current_time() + LEADER_SEARCH_S  # its server may merely be far away
        others = [address for address in shared.addresses if address != shared.address]
        with trio.move_on_after(LEADER_CHECK_S):
            better = await find_leader(shared.dial, others)
        if better:
            await trio.sleep_until(answer_due_at)
        if better and moved_bytes == self._pipeline.moved_bytes():
            shared.failed(link, errors.NO_ANSWER.status())
        question.cancel()


async def leader_known_at(link: Link) -> int | None:
    """Return the id of the leader that a server knows, or 0. None if it does not say, like etcd."""
    with suppress(Status, StreamEnded):
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            return int((await stream.receive_all())[-1].leader)
    return None


async def find_leader(dial: Dial, addresses: Iterable[str]) -> NotLeader | None:
    """Return a redirect to the first of these servers to say that it has a leader, if any does so in time."""
    found: list[NotLeader] = []

    async def ask(address: str) -> None:
        with suppress(Status):
            async with dial(address) as link:
                if leader := await leader_known_at(link):
                    found.append(NotLeader(leader=leader, client_urls=[address]))
                    search.cancel()

    with trio.move_on_after(SEARCH_ROUND_TRIPS * LEADER_SEARCH_S) as search:
        async with trio.open_nursery() as tasks:
            for address in addresses:
                tasks.start_soon(ask, address)
    return found[0] if found else None


async def with_leader_check[Value](
    link: Link, call: Callable[[], Awaitable[Value]], *, gives_up: bool = False
) -> Value:
    """Make a call on `link`, outside the pipeline. If it times out while that server knows no leader, the
    `Status` says so. With `gives_up` it fails as soon as that is known, so that it can be retried elsewhere.
    """
    is_leaderless = False
    failure: BaseException = errors.NO_LEADER.status()

    async def follow() -> None:
        nonlocal is_leaderless
        await trio.sleep(LEADER_CHECK_S)
        with suppress(Status, StreamEnded):
            async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
                while not (is_leaderless and gives_up):
                    is_leaderless = not (await stream.receive_all())[-1].leader
                tasks.cancel_scope.cancel()

    async with trio.open_nursery() as tasks:
        tasks.start_soon(follow)
        try:
            return await call()
        except (Exception, KeyboardInterrupt) as error:  # the nursery would wrap it in a group
            failure = error
        finally:
            tasks.cancel_scope.cancel()
    if is_leaderless and isinstance(failure, Status) and _is_timeout(failure):
        raise failure.because(errors.NO_LEADER.status())
    raise failure


def _is_timeout(status: Status) -> bool:
    return status.code == errors.DEADLINE_EXCEEDED or errors.TIMEOUT.matches(status)
