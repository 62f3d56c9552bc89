"""Detects when operations are stalled because their server has no leader, or cannot be reached. The client
then switches to another endpoint, or at least names the cause in its timeout errors.

The client has to ask: a server reports a missing leader only just before an operation's deadline, and that
reply may arrive too late.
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
"""While none of its operations completes, a client asks the server for its leader this often."""

SEARCH_ROUND_TRIPS = 3
"""Asking another server takes a round trip each for TCP, for TLS and for the question."""


class LeaderCheck:
    """Asks the pipeline's server for its leader whenever operations are pending and no replies arrive."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._wakeup = trio.Event()
        self._leaderless_until = -math.inf
        """When the server's report of having no leader expires. It is infinite during the search for another
        server, and minus infinity if there is no such report."""

    @property
    def is_leaderless(self) -> bool:
        """True if the server has just said that it knows no leader."""
        return trio.current_time() < self._leaderless_until

    def wake(self) -> None:
        """Call this before adding an operation to the pipeline."""
        self._wakeup.set()

    async def run(self) -> None:
        """Check until cancelled."""
        while True:
            if not len(self._pipeline):
                self._wakeup = trio.Event()
                await self._wakeup.wait()
            replies_before = self._pipeline.replies_served
            await trio.sleep(LEADER_CHECK_S)
            # The link may be connected while the pipeline still waits for the server to identify its cluster.
            is_connected = self._pipeline.is_connected or self._link.is_connected
            if len(self._pipeline) and is_connected and replies_before == self._pipeline.replies_served:
                await self._check()

    async def _check(self) -> None:
        link = await self._link.get()
        leader = None
        async with trio.open_nursery() as asking:
            asking.start_soon(self._leave_if_silent, link, asking.cancel_scope)
            leader = await leader_known_at(link)
            asking.cancel_scope.cancel()
        if leader is None:
            return
        self._link.reached()
        self._leaderless_until = -math.inf if leader else math.inf
        if not leader:
            # Switch only if another server has a leader. The current server can still answer serializable
            # reads.
            others = [address for address in self._link.addresses if address != self._link.address]
            if redirect := await find_leader(self._link.dial, others):
                self._link.not_leader(link, redirect, is_probed=True)
            # Keep the result until the next check has had time to replace it.
            self._leaderless_until = -math.inf if redirect else trio.current_time() + 2 * LEADER_CHECK_S

    async def _leave_if_silent(self, link: Link, query: trio.CancelScope) -> None:
        """Cancel `query`, which asks the current server for its leader, if the server does not answer in
        time. Also drop the connection if it has transferred no data and another server answers promptly. The
        other server's answer shows that this machine's own network is not the cause.
        """
        shared_link = self._link
        redirect = None
        moved_bytes = self._pipeline.moved_bytes()
        await trio.sleep(LEADER_CHECK_S)
        answer_due_at = trio.current_time() + LEADER_SEARCH_S  # the server may just be far away
        others = [address for address in shared_link.addresses if address != shared_link.address]
        with trio.move_on_after(LEADER_CHECK_S):
            redirect = await find_leader(shared_link.dial, others)
        if redirect:
            await trio.sleep_until(answer_due_at)
        if redirect and moved_bytes == self._pipeline.moved_bytes():
            shared_link.failed(link, errors.NO_ANSWER.status())
        query.cancel()


async def leader_known_at(link: Link) -> int | None:
    """Return the id of the server's leader, or 0 if it has none. Return None if the query fails, as it always
    does with etcd."""
    with suppress(Status, StreamEnded):
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
            return int((await stream.receive_all())[-1].leader)
    return None


async def find_leader(dial: Dial, addresses: Iterable[str]) -> NotLeader | None:
    """Return a redirect to the first of these servers that reports a leader, or None if none does in time."""
    redirects: list[NotLeader] = []

    async def ask(address: str) -> None:
        with suppress(Status):
            async with dial(address) as link:
                if leader := await leader_known_at(link):
                    redirects.append(NotLeader(leader=leader, client_urls=[address]))
                    search.cancel()

    with trio.move_on_after(SEARCH_ROUND_TRIPS * LEADER_SEARCH_S) as search:
        async with trio.open_nursery() as tasks:
            for address in addresses:
                tasks.start_soon(ask, address)
    return redirects[0] if redirects else None


async def with_leader_check[Value](
    link: Link, call: Callable[[], Awaitable[Value]], *, fails_without_leader: bool = False
) -> Value:
    """Make a call on `link`, outside the pipeline. If it times out while that server knows no leader, the
    `Status` says so. With `fails_without_leader`, the call fails as soon as the server reports no leader, so
    that the caller can try another server.
    """
    is_leaderless = False
    failure: BaseException = errors.NO_LEADER.status()

    async def follow() -> None:
        nonlocal is_leaderless
        await trio.sleep(LEADER_CHECK_S)
        with suppress(Status, StreamEnded):
            async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
                while not (is_leaderless and fails_without_leader):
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
