"""Lets a client write through a follower while it cannot reach the leader, and switches back to the leader
once it can."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from clientctl.connection.advertised import dial_expected
from clientctl.connection.fork_detection import first_table
from clientctl.connection.shared_link import SharedLink
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.errors import Status
from raftd.shared.metadata import HAS_OTHER_ENDPOINTS, RELAY_COMMANDS
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.client.path_probe import PROBE_S, probe_path

RETURN_CHECK_S: Final = 2.0
"""The pause between two probes of the path to the leader."""


class Detour:
    """A *detour* is the time during which a follower relays the client's writes. The task `run` probes the
    path to the leader, but only during a detour, and only while the client is making calls."""

    def __init__(self, link: SharedLink, pipeline: Pipeline) -> None:
        self._link = link
        self._pipeline = pipeline
        self._failed: set[str] = set()
        """A redirect to one of these addresses is not followed until a probe has succeeded."""
        self._redirect: NotLeader | None = None
        """The redirect that is not being followed."""
        self._has_begun = trio.Event()

    @property
    def metadata(self) -> Mapping[str, str]:
        """The metadata for the next session stream."""
        if self._redirect is None:
            return {}
        # A follower that is behind holds the replies until it has caught up.
        has_other_endpoints = any(
            address not in (self._link.address, *self._failed) for address in self._link.addresses
        )
        return {RELAY_COMMANDS: "true"} | ({HAS_OTHER_ENDPOINTS: "true"} if has_other_endpoints else {})

    def on_failed(self, address: str) -> None:
        """Record that the server at this address could not be reached, has stopped answering, or is not the
        expected one."""
        self._failed.add(address)

    def begins_with(self, redirect: NotLeader, leader: ExpectedServer | None) -> bool:
        """Return True if a detour begins: the client stays with the node that has sent this redirect, and
        asks that node to relay the commands. A node that repeats its redirect cannot relay, so the client
        then tries the other endpoints. `leader` is None if the redirect has no address to dial."""
        if self._redirect == redirect:
            return False
        is_out_of_reach = bool(redirect.client_urls) if leader is None else leader.address in self._failed
        self._redirect = redirect if is_out_of_reach else None
        if is_out_of_reach:
            self._has_begun.set()
        return is_out_of_reach

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            if self._redirect is None:
                self._has_begun = trio.Event()
                await self._has_begun.wait()
            served_before = self._pipeline.replies_served
            await trio.sleep(RETURN_CHECK_S)
            if self._redirect is not None and served_before != self._pipeline.replies_served:
                with suppress(Status):
                    await self._try_returning()

    async def _try_returning(self) -> None:
        """Move to the current leader if a probe reaches it. A node that relays sends no redirects, so the
        client has to ask it for the current leader. Raises Status."""
        link = await self._link.get()
        if (table := await first_table(link)) is None:
            return
        if table.member_id in (0, table.leader):
            return  # the server is a proxy, or is the leader and would relay again if it were deposed
        urls = [url for member in table.members if member.id == table.leader for url in member.client_urls]
        redirect = NotLeader(leader=table.leader, client_urls=urls)
        leader = self._link.leader_in(redirect, table.cluster_id)
        # `probe_path` returns what is wrong with the path, if anything.
        if leader is None or await probe_path(dial_expected(self._link.dial, leader), PROBE_S):
            return
        if link is await self._link.get():
            # Behind a load balancer the next connection may end at another member, and begin a new detour.
            self._redirect = None
            self._failed.clear()
            self._link.not_leader(link, redirect, leader, is_probed=True)
