"""Sends all commands to the current leader, through one pipeline that is attached to one stream at a time.

A standby session stream is kept open to every node that may lead next, so commands can go out as soon as the
leader table names a new leader. All commands that the old leader left unanswered are resent with their old
sequence numbers; the replicated sessions deduplicate them. Commands come from proxyd's own sessions
(`proxyd.routing.writes`) and from clients' streams (`proxyd.services.relay`).
"""

from contextlib import suppress

import trio

from clientctl.connection.link import SESSION_STREAM
from proxyd.cluster.dial import Dial
from proxyd.cluster.leader_table import Leader, LeaderTable
from proxyd.cluster.node_link import end_if_refused, redial_pause_s
from raftd.shared.errors import Status
from raftd.shared.frontend.limits import WRITE_LIMITS
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.transport.stream import MessageStream, StreamEnded


class LeaderLink:
    """`pipeline` accepts commands at any time; `run` sends them while a leader is known."""

    def __init__(self, table: LeaderTable, dial: Dial) -> None:
        self.pipeline = Pipeline(WRITE_LIMITS)
        self._table = table
        self._dial = dial
        self._maintained: set[str] = set()
        """Addresses that have a task."""
        self._driving = trio.Lock()

    async def run(self) -> None:
        """Run until cancelled."""
        self._maintained.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pipeline.run)
            while True:
                for address in sorted(self._addresses() - self._maintained):
                    self._maintained.add(address)
                    nursery.start_soon(self._keep_stream, address)
                await self._table.wait_change()

    def _addresses(self) -> set[str]:
        """Return the addresses of the live nodes, and of the leader, which other nodes may reach even if this
        proxy does not."""
        members = {view.member_id for view in self._table.live_nodes()}
        if self._table.leader is not None:
            members.add(self._table.leader.member_id)
        return {address for member in members if (address := self._table.address_of(member)) is not None}

    def _leader_at(self, address: str) -> Leader | None:
        """Return the leader if it is at this address, else None."""
        return self._table.leader if self._table.leader_address() == address else None

    async def _keep_stream(self, address: str) -> None:
        """Keep a stream open to this node, as long as it may become the leader."""
        while address in self._addresses():
            await self._pause(address, await self._use_stream(address))
        self._maintained.remove(address)

    async def _pause(self, address: str, tried: Leader | None) -> None:
        """Wait before redialing a node that is unreachable or no longer leads. Stop waiting if it becomes the
        leader in a term not yet tried."""
        with self._table.as_long_as(lambda: self._leader_at(address) in (None, tried)):
            await trio.sleep(redial_pause_s())

    async def _use_stream(self, address: str) -> Leader | None:
        """Open a stream, hold it until its node leads, and drive it until another node does. Return the
        leader that it was used for, or None if it ended first.

        A stream is never driven twice, because its node may still be working on commands from the first time.
        """
        leader = self._leader_at(address)
        is_open = False
        with (
            suppress(Status, OSError, StreamEnded),  # the caller redials
            # A standby dial may hang. If its node becomes the leader meanwhile, dial again.
            self._table.as_long_as(lambda: is_open or self._leader_at(address) in (None, leader)),
        ):
            async with self._dial(address) as channel, channel.stream(SESSION_STREAM) as stream:
                is_open = True
                with self._table.as_long_as(lambda: self._is_standby(address)):
                    await stream.receive_all()  # only detects the end of the stream
                leader = self._leader_at(address)
                if leader is not None:
                    await self._drive(stream, leader, address)
        return leader

    def _is_standby(self, address: str) -> bool:
        return self._leader_at(address) is None and address in self._addresses()

    async def _drive(self, stream: MessageStream, leader: Leader, address: str) -> None:
        """Drive the pipeline on a stream until the stream ends or another leader is known.

        While there is no leader, stay with the old one: it may be the only node that knows a command's
        outcome.
        """
        with self._table.as_long_as(
            lambda: self._table.leader_address() is None or self._leader_at(address) == leader
        ):
            async with self._driving:  # wait until the old leader's stream is released
                end_if_refused(self.pipeline, (await self.pipeline.drive(stream)).error)
