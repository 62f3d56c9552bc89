"""The control plane: one `LeaderTable.Watch` stream per node, for as long as proxyd runs.

`LeaderWatch` watches all --endpoints and the members that they report, redials lost nodes, feeds the leader
table, and keeps a data link to every live node. Nothing is polled: an idle cluster sends only heartbeats.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import structlog
import trio

from proxyd import config
from proxyd.cluster.dial import WATCH_TABLE, Channel, Dial, checked
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink, redial_pause_s
from proxyd.cluster.succession import ForeignCluster, Replaced
from raftd.serving.transport.round_trips import measure_round_trips
from raftd.shared import errors, log_events
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, INTERVAL_S, LEADERLESS_TIMEOUTS
from raftd.shared.metadata import PROXY_METADATA
from raftd.shared.pb.table_pb2 import BrokenPath, CountersRequest, PathFault, TableUpdate, WatchTableRequest
from raftd.shared.reasons import Reason
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised
from raftd.shared.tls.handshake_errors import is_refusal
from raftd.shared.transport.client.path_probe import COUNTERS, PROBE_BYTES, broken_paths, probe_path
from raftd.shared.transport.stream import MessageStream, StreamEnded

REFUSED_PAUSE_S: Final = 5.0
"""The pause before an endpoint that has refused this proxy is tried again."""


class Refused(Exception):
    """The address answers, but is not a valid endpoint."""


class Lost(Exception):
    """The node at the address is unreachable."""


@dataclass(slots=True)
class _Watch:
    """The watch of one address, and what was last logged about it."""

    scope: trio.CancelScope
    is_up: bool = False
    last_logged: str = ""
    """The state that was last logged: "up", "lost" or a refusal's text. Empty until the first attempt has a
    result."""
    refusal: str = ""
    """Why the address is not a valid endpoint, if the last attempt showed that."""
    is_wanted: bool = True
    """False for a removed member. Its watch lasts until its connection ends, since it may still have calls to
    answer."""


class Successor(NamedTuple):
    """The node that has shown the cluster to be replaced, and its update."""

    address: str
    update: TableUpdate
    previous: LeaderTable
    """The table of the replaced cluster."""


class LeaderWatch:
    """Watches all nodes. `links` holds the data link of every address whose watch is up."""

    def __init__(
        self,
        addresses: Sequence[str],
        table: LeaderTable,
        dial: Dial,
        proxy_id: str,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self.is_replaced = trio.Event()
        """Set when another cluster has replaced this one, which invalidates all the proxy's state."""
        self.successor: Successor | None = None
        """Set with `is_replaced`."""
        self._configured_addresses = tuple(addresses)
        self._table = table
        self._dial = dial
        self._metadata: Mapping[str, str] = {PROXY_METADATA: proxy_id}
        self._log = log
        self._watches: dict[str, _Watch] = {}
        self._links: dict[str, NodeLink] = {}

    @property
    def links(self) -> Mapping[str, NodeLink]:
        return self._links

    async def run(self) -> None:
        """Run until cancelled. Also logs each change of leader."""
        self._watches.clear()
        async with trio.open_nursery() as nursery:
            leader = self._table.leader
            while True:
                self._reconcile(nursery)
                await self._table.wait_change()
                if self._table.leader != leader:
                    leader = self._table.leader
                    self._log_leader()

    def _log_leader(self) -> None:
        leader = self._table.leader
        if leader is None:
            self._log.warning("no leader", term=self._table.term)
        else:
            name, address = self._table.name_of(leader.member_id), self._table.leader_address()
            self._log.info(log_events.LEADER_CHANGED, leader=name, term=leader.term, address=address)

    def _reconcile(self, nursery: trio.Nursery) -> None:
        """Watch the configured addresses, the members that do not answer at them, and where a recovery may
        have moved the cluster."""
        wanted_addresses = list(self._configured_addresses)
        # No member is missing before each endpoint has been tried: a tunnel may merely be slow.
        if all(
            address in self._watches and self._watches[address].last_logged for address in wanted_addresses
        ):
            wanted_addresses += self._table.addresses_of_missing_members(self._configured_addresses)
        wanted_addresses += self._table.addresses_after_recovery()
        wanted_addresses = list(dict.fromkeys(wanted_addresses))[: config.MAX_ENDPOINTS]
        for address in wanted_addresses:
            if address not in self._watches:
                self._watches[address] = _Watch(trio.CancelScope())
                nursery.start_soon(self._keep_watching, address, self._watches[address], nursery)
        for address, watch in list(self._watches.items()):
            watch.is_wanted = address in wanted_addresses
            if not watch.is_wanted and not watch.is_up:
                del self._watches[address]
                watch.scope.cancel()

    async def _keep_watching(self, address: str, watch: _Watch, nursery: trio.Nursery) -> None:
        with watch.scope:
            while watch.is_wanted:
                pause_s = redial_pause_s()
                is_first_attempt = not watch.last_logged
                try:
                    await self._watch_once(address, watch, nursery)
                except Lost as lost:
                    if watch.is_up or not watch.last_logged:
                        event = "node down" if watch.is_up else "node not reachable yet"
                        self._log.warning(event, address=address, reason=str(lost))
                    watch.is_up = False
                    watch.last_logged = "lost"
                    watch.refusal = ""
                except Refused as refused:
                    if watch.last_logged != str(refused):
                        self._log.error("endpoint refused", address=address, reason=str(refused))
                    watch.is_up = False
                    watch.last_logged = watch.refusal = str(refused)
                    pause_s = REFUSED_PAUSE_S
                finally:
                    self._table.on_lost(address)
                if is_first_attempt:
                    self._reconcile(nursery)
                self._update_no_endpoint()
                await trio.sleep(pause_s)
        if self._watches.get(address) is watch:
            del self._watches[address]
        self._table.forget(address)

    def _update_no_endpoint(self) -> None:
        """Record in the leader table whether all addresses have refused, so that calls fail instead of
        waiting."""
        refusals = [f"{address}: {watch.refusal}" for address, watch in self._watches.items()]
        all_refused = all(watch.refusal for watch in self._watches.values())
        # For a replaced cluster the proxy restarts, and then serves the clients that retry.
        is_permanent = all_refused and not self.is_replaced.is_set()
        self._table.no_endpoint = "; ".join(refusals) if is_permanent else ""

    async def _watch_once(self, address: str, watch: _Watch, nursery: trio.Nursery) -> None:
        """Watch one address on a new connection. Raises Lost or Refused at the end."""
        request = WatchTableRequest(allows_pauses=True)
        try:
            async with (
                self._dial(address) as channel,
                channel.stream(WATCH_TABLE, request, metadata=self._metadata) as updates,
            ):
                await self._follow(address, watch, channel, updates, nursery)
        except ForeignCluster as foreign:
            raise Refused(str(foreign)) from foreign
        except StreamEnded as ended:
            raise Lost("it ended its stream") from ended
        except OSError as error:
            raise Lost(str(error)) from error
        except Status as status:
            if status.code in (errors.FAILED_PRECONDITION, errors.UNIMPLEMENTED) or is_refusal(status):
                raise Refused(status.text) from status
            raise Lost(str(status)) from status

    async def _follow(
        self, address: str, watch: _Watch, channel: Channel, updates: MessageStream, nursery: trio.Nursery
    ) -> None:
        first_updates = await _receive(updates, ATTEMPT_S)
        self._observe(address, first_updates)
        watch.is_up = True
        watch.last_logged = "up"
        watch.refusal = ""
        self._update_no_endpoint()
        self._log.info("node up", address=address, node=self._name_at(address))
        link = self._links[address] = self._link_to(address, first_updates[0], channel)
        nursery.start_soon(link.run)
        monitoring_scope = trio.CancelScope()
        nursery.start_soon(self._monitor_link, link, channel, monitoring_scope)
        try:
            while True:
                self._observe(address, await self._next_updates(address, updates, link))
        except Status as status:
            if status.reason is Reason.NO_ANSWER:  # the ping can time out before a long election timeout
                self._table.on_silent(address)
            raise
        finally:
            # Remove the link first, so that nothing selects it any more; then move its reads elsewhere.
            del self._links[address]
            self._table.on_lost(address)
            monitoring_scope.cancel()
            # A silent node may only be slow, and its link has a connection of its own, so let the link drain.
            if self._table.is_silent(address):
                nursery.start_soon(link.drain)
            else:
                link.close()

    def _link_to(self, address: str, update: TableUpdate, watch_channel: Channel) -> NodeLink:
        """Return a link to the node that has sent `update`. Behind a load balancer, a second connection may
        never end at that node, so the link then shares the channel `watch_channel`."""
        expected = ExpectedServer(address, update.cluster_id, update.member_id)
        return NodeLink(
            address,
            lambda _: checked(self._dial(address), expected),
            lambda _: checked(nullcontext(watch_channel), expected),
        )

    async def _probe(self, address: str, timeout_s: float) -> PathFault.ValueType:
        expected = ExpectedServer(address, self._table.cluster_id)
        return await probe_path(checked(self._dial(address), expected), timeout_s)

    async def _monitor_link(self, link: NodeLink, channel: Channel, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                on_measured = partial(self._table.on_measured, link.address)
                measure = partial(measure_round_trips, channel.ping, on_measured, notices_slowness=True)
                start_supervised(nursery, measure, partial(self._check_path, link))

    async def _check_path(self, link: NodeLink) -> None:
        """Avoid a node whose data link has stalled although its small table updates still arrive, until the
        link has carried a large message again. A successful reconnection proves nothing, because small
        packets get through even with a wrong MTU."""
        address = link.address
        while True:
            await link.wait_until_broken()
            self._table.on_path_checked(address, is_broken=True)
            broken_at = current_time()
            is_logged = False
            while not await _carries_large_messages(link):
                await trio.sleep(redial_pause_s())
                if not is_logged and current_time() > broken_at + INTERVAL_S:
                    self._log.warning("node avoided: calls do not get through", address=address)
                    is_logged = True
            self._table.on_path_checked(address, is_broken=False)

    async def broken_paths(self) -> list[BrokenPath]:
        """Probe the paths to all members, and return those that do not work."""
        table = self._table
        addresses = {
            table_member.id: address
            for table_member in table.members
            if (address := table.address_of(table_member.id))
        }
        return await broken_paths(
            addresses,
            lambda member, timeout_s: self._probe(addresses[member], timeout_s),
            lambda member: addresses[member] in self._links,
        )

    async def _next_updates(self, address: str, updates: MessageStream, link: NodeLink) -> list[TableUpdate]:
        """Receive a node's next updates. Once the updates are an election timeout overdue, the node gets no
        new calls. After several election timeouts, it is dialled again. A node that is busy sending a very
        large reply is not silent: any other node would take as long."""
        timeout_s = self._table.election_timeout_s
        pause_s = self._table.pause_s(address)
        received_bytes = -1  # so that the loop runs at least once
        while received_bytes != link.received_bytes:
            received_bytes = link.received_bytes
            with Timeout(pause_s + timeout_s):
                return await updates.receive_all()
            pause_s = 0.0
            await trio.lowlevel.checkpoint()  # bytes that have just arrived may not have been read yet
        self._table.on_silent(address)
        limit_s = max(ATTEMPT_S, LEADERLESS_TIMEOUTS * timeout_s)
        return await _receive(updates, limit_s - timeout_s)

    def _observe(self, address: str, updates: Sequence[TableUpdate]) -> None:
        now = current_time()
        for update in updates:
            if not update.member_id:
                raise Refused("it is not a cluster member")
            try:
                self._table.observe(address, update, now)
            except Replaced:
                self.successor = Successor(address, update, self._table)
                self.is_replaced.set()
                raise

    def _name_at(self, address: str) -> str:
        for view in self._table.live_nodes():
            if view.address == address:
                return self._table.name_of(view.member_id)
        return ""


async def _carries_large_messages(link: NodeLink) -> bool:
    """True if the node answers a padded request, even with an error. The call needs no timeout, because the
    connection's pings end it if the node is gone."""
    try:
        await link.unary(
            COUNTERS, CountersRequest(padding=bytes(PROBE_BYTES)).SerializeToString(), math.inf, None
        )
    except Status as failed:
        return failed.code != errors.UNAVAILABLE
    return True


async def _receive(updates: MessageStream, timeout_s: float = math.inf) -> list[TableUpdate]:
    with Timeout(timeout_s):
        return await updates.receive_all()
    raise Lost(f"silent for {timeout_s:.1f} s")
