"""Carries all commands to the leader, whoever leads: one pipeline, bound to one stream at a time.

A session stream to every node that may lead next is kept ready: when the leader table names a new leader, the
commands leave over it at once. They are all those that the former leader left unanswered, under their old
numbers; the replicated sessions ensure that each takes effect once (hazard 87). Commands come from proxyd's
own sessions (`proxyd.routing.writes`) and from clients' streams (`proxyd.services.session_stream`).
"""

from contextlib import suppress

import trio

from clientctl.connection.link import SESSION_STREAM
from clientctl.session_stream.pipeline import Pipeline
from proxyd import config
from proxyd.cluster.dial import Dial
from proxyd.cluster.leader_table import Leader, LeaderTable
from proxyd.cluster.node_link import end_if_refused, redial_pause_s
from raftd.shared.errors import Status
from raftd.shared.transport.stream import MessageStream, StreamEnded


class LeaderLink:
    """`pipeline` takes commands at any time; `run` carries them while a leader is known."""

    def __init__(self, table: LeaderTable, dial: Dial) -> None:
        self.pipeline = Pipeline(config.WRITE_LIMITS)
        self._table = table
        self._dial = dial
        self._kept: set[str] = set()
        """Addresses that have a task."""
        self._driving = trio.Lock()

    async def run(self) -> None:
        """Run until cancelled."""
        self._kept.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.pipeline.run)
            while True:
                for address in sorted(self._addresses() - self._kept):
                    self._kept.add(address)
                    nursery.start_soon(self._keep_stream, address)
                await self._table.wait_change()

    def _addresses(self) -> set[str]:
        """Return the addresses of the nodes that answer, and of the leader, whom others may hear while we do
        not."""
        members = {view.member_id for view in self._table.live_nodes()}
        if self._table.leader is not None:
            members.add(self._table.leader.member_id)
        return {address for member in members if (address := self._table.address_of(member)) is not None}

    def _leader_at(self, address: str) -> Leader | None:
        """Return the leader if it is at this address, else None."""
        return self._table.leader if self._table.leader_address() == address else None

    async def _keep_stream(self, address: str) -> None:
        """Keep one stream after another to this node, as long as it may lead."""
        while address in self._addresses():
            await self._pause(address, await self._use_stream(address))
        self._kept.remove(address)

    async def _pause(self, address: str, tried: Leader | None) -> None:
        """Wait before dialling a node again that does not answer, or no longer leads. A leader that has not
        been tried ends the wait."""
        with self._table.as_long_as(lambda: self._leader_at(address) in (None, tried)):
            await trio.sleep(redial_pause_s())

    async def _use_stream(self, address: str) -> Leader | None:
        """Open a stream, keep it until its node leads, and drive it until another node does. Return the
        leader for whom that was, or None if the stream ended before.

        A stream that has been driven is not driven again: its node may still be busy with commands of that
        time.
        """
        leader = self._leader_at(address)
        stands = False
        with (
            suppress(Status, OSError, StreamEnded),  # the table tells of its loss, or it is dialled again
            # A stream that was begun ahead and does not stand yet may hang: then the leader is dialled anew.
            self._table.as_long_as(lambda: stands or self._leader_at(address) in (None, leader)),
        ):
            async with self._dial(address) as channel, channel.stream(SESSION_STREAM) as stream:
                stands = True
                with self._table.as_long_as(lambda: self._is_ahead(address)):
                    await stream.receive_all()  # nothing comes but its end
                leader = self._leader_at(address)
                if leader is not None:
                    await self._drive(stream, leader, address)
        return leader

    def _is_ahead(self, address: str) -> bool:
        return self._leader_at(address) is None and address in self._addresses()

    async def _drive(self, stream: MessageStream, leader: Leader, address: str) -> None:
        """Drive the pipeline on a stream until the stream ends, or another leader is known.

        While no leader is known the old one is kept: it may be the only node that knows the outcome of a
        command.
        """
        with self._table.as_long_as(
            lambda: self._table.leader_address() is None or self._leader_at(address) == leader
        ):
            async with self._driving:  # as soon as the former leader's stream has been left
                end_if_refused(self.pipeline, (await self.pipeline.drive(stream)).error)
