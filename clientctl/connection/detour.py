"""Lets a client write through a follower while it cannot reach the leader, and takes it back when it can."""

from collections.abc import Mapping
from typing import Final, NamedTuple

import trio

from clientctl.connection.advertised import dial_expected
from clientctl.connection.shared_link import SharedLink
from raftd.shared.discovery.server_check import ExpectedServer, WrongServer
from raftd.shared.errors import Status
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.client.path_probe import PROBE_S, probe_path

FAILURE_COUNTS_S: Final = 5.0
"""For this long after a connection has failed, a redirect to its address is not followed."""
RETURN_CHECK_S: Final = 2.0
"""The pause between two probes of the path to the leader."""


class _Failure(NamedTuple):
    at: float
    is_wrong_server: bool


class Detour:
    """Probes the path to the leader from one task, `run`, but only during a detour that is in use."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._failures: dict[str, _Failure] = {}
        self._redirect: NotLeader | None = None
        """The redirect that is not being followed."""
        self._leader: ExpectedServer | None = None
        """The leader of that redirect, if the path to it may heal."""
        self._has_begun = trio.Event()

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata for the next session stream."""
        return {} if self._redirect is None else {RELAY_COMMANDS: "true"}

    def on_failed(self, address: str, error: Status) -> None:
        """Record that the server at this address could not be reached, has stopped answering, or is not the
        expected one."""
        self._forget_old_failures()
        self._failures[address] = _Failure(trio.current_time(), isinstance(error, WrongServer))

    def begins_with(self, redirect: NotLeader, leader: ExpectedServer | None) -> bool:
        """Return True if the client should stay with the node that has sent this redirect, and have it relay
        the commands. If a node repeats the redirect, it cannot do that, and the client tries the others.
        `leader` is None if the redirect has no address to dial."""
        if self._redirect == redirect:
            return False
        self._redirect = self._leader = None
        self._forget_old_failures()
        if leader is None:
            self._redirect = redirect if redirect.client_urls else None
        elif (failure := self._failures.get(leader.address)) is not None:
            self._redirect = redirect
            # Behind a load balancer, a probe that ends at the leader says nothing about the next connection.
            if not failure.is_wrong_server:
                self._leader = leader
                self._has_begun.set()
        return self._redirect is not None

    def _forget_old_failures(self) -> None:
        oldest = trio.current_time() - FAILURE_COUNTS_S
        self._failures = {
            address: failure for address, failure in self._failures.items() if failure.at > oldest
        }

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            if self._leader is None:
                self._has_begun = trio.Event()
                await self._has_begun.wait()
            served = self._pipeline.replies_served
            await trio.sleep(RETURN_CHECK_S)
            redirect, leader = self._redirect, self._leader
            if redirect is None or leader is None or served == self._pipeline.replies_served:
                continue
            is_there = self._link.address == leader.address
            if is_there or not await probe_path(dial_expected(self._link.dial, leader), PROBE_S):
                await self._end(redirect, leader, moves=not is_there)

    async def _end(self, redirect: NotLeader, leader: ExpectedServer, *, moves: bool) -> None:
        link = await self._link.get()
        if self._redirect is redirect:
            self._redirect = self._leader = None
            self._failures.clear()
            if moves:
                self._link.not_leader(link, redirect, leader)
