"""Lets a client write through a follower while it cannot reach the leader, and takes it back when it can."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.shared_link import SharedLink
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.client.path_probe import PROBE_S, probe_path

FAILURE_COUNTS_S: Final = 5.0
"""For this long after a connection has failed, a redirect to its address is not followed."""
RETURN_CHECK_S: Final = 2.0
"""The pause between two probes of the path to the leader."""


class Detour:
    """Probes the path to the leader from one task, `run`, but only during a detour that is in use."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._failed_at: dict[str, float] = {}
        self._redirect: NotLeader | None = None
        """The redirect that is not being followed."""
        self._address = ""
        self._has_begun = trio.Event()

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata for the next session stream."""
        return {} if self._redirect is None else {RELAY_COMMANDS: "true"}

    def on_failed(self, address: str) -> None:
        """Record that the server at this address could not be reached, or has stopped answering."""
        now = trio.current_time()
        self._failed_at = {it: at for it, at in self._failed_at.items() if now - at < FAILURE_COUNTS_S}
        self._failed_at[address] = now

    def begins_with(self, redirect: NotLeader) -> bool:
        """Return True if the client should stay with the node that has sent this redirect, and have it relay
        the commands. If a node repeats the redirect, it cannot do that, and the client tries the others."""
        if self._redirect == redirect:
            return False
        self._redirect = None
        for url in redirect.client_urls:
            with suppress(ValueError, KeyError):
                address = parse_endpoint(url)
                if trio.current_time() - self._failed_at[address] < FAILURE_COUNTS_S:
                    self._redirect, self._address = redirect, address
                    self._has_begun.set()
                    return True
        return False

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            if self._redirect is None:
                self._has_begun = trio.Event()
                await self._has_begun.wait()
            served = self._pipeline.replies_served
            await trio.sleep(RETURN_CHECK_S)
            redirect, address = self._redirect, self._address
            if redirect is None or served == self._pipeline.replies_served:
                continue
            is_there = self._link.address == address
            if is_there or not await probe_path(self._link.dial(address), PROBE_S):
                await self._end(redirect, moves=not is_there)

    async def _end(self, redirect: NotLeader, *, moves: bool) -> None:
        link = await self._link.get()
        if self._redirect is redirect:
            self._redirect = None
            self._failed_at.clear()
            if moves:
                self._link.not_leader(link, redirect)
