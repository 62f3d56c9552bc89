"""Lets a client write through a follower while it cannot reach the leader, and takes it back when it can."""

from collections.abc import Mapping
from typing import Final

import trio

from clientctl.connection.advertised import dial_expected
from clientctl.connection.shared_link import SharedLink
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.client.path_probe import PROBE_S, probe_path

RETURN_CHECK_S: Final = 2.0
"""The pause between two probes of the path to the leader."""


class Detour:
    """Probes the path to the leader from one task, `run`, but only during a detour that is in use."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._failed: set[str] = set()
        """A redirect to one of these addresses is not followed until a probe has succeeded."""
        self._redirect: NotLeader | None = None
        """The redirect that is not being followed."""
        self._leader: ExpectedServer | None = None
        """The leader of that redirect, if it has an address to probe."""
        self._has_begun = trio.Event()

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata for the next session stream."""
        return {} if self._redirect is None else {RELAY_COMMANDS: "true"}

    def on_failed(self, address: str) -> None:
        """Record that the server at this address could not be reached, has stopped answering, or is not the
        expected one."""
        self._failed.add(address)

    def begins_with(self, redirect: NotLeader, leader: ExpectedServer | None) -> bool:
        """Return True if the client should stay with the node that has sent this redirect, and have it relay
        the commands. If a node repeats the redirect, it cannot do that, and the client tries the others.
        `leader` is None if the redirect has no address to dial."""
        if self._redirect == redirect:
            return False
        self._redirect = self._leader = None
        if leader is None:
            self._redirect = redirect if redirect.client_urls else None
        elif leader.address in self._failed:
            self._redirect, self._leader = redirect, leader
            self._has_begun.set()
        return self._redirect is not None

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
            if not await probe_path(dial_expected(self._link.dial, leader), PROBE_S):
                await self._end(redirect, leader)

    async def _end(self, redirect: NotLeader, leader: ExpectedServer) -> None:
        """Dial the leader. Behind a load balancer that may end at another member, and begin a new detour."""
        link = await self._link.get()
        if self._redirect is redirect:
            self._redirect = self._leader = None
            self._failed.clear()
            self._link.not_leader(link, redirect, leader)
