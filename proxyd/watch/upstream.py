"""The single stream to a node on which all feeds are watched. When it ends, all feeds resume at another node.

The nearest healthy follower is preferred, to leave the leader's CPU for writes. On a new stream each feed
starts at its own `next_revision`, so clients notice only a delay.
"""

import math
import random
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, Protocol

import trio

from proxyd import config
from proxyd.cluster.dial import WATCH
from proxyd.cluster.leader_table import LeaderTable, NodeHealth
from proxyd.cluster.node_link import NodeLink, redial_pause_s
from proxyd.cluster.node_selection import NodeSelector, Rank
from proxyd.cluster.node_view import NodeView
from proxyd.cluster.permanent_errors import Refused, ignore, is_permanent
from proxyd.routing.deadlines import timeout_error
from proxyd.watch.events import Fragments, is_whole
from proxyd.watch.feed import Feed
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID, EventOptions, refusal_of
from raftd.shared import errors
from raftd.shared.budgets import SMALL_BYTES
from raftd.shared.errors import Status
from raftd.shared.etcd.version import API_VERSION
from raftd.shared.limits import RETRY_S
from raftd.shared.metadata import CLIENT_API_VERSION
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftd.shared.reasons import Reason
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.stream import MessageStream, StreamEnded

LOST_TEXT = (
    f"proxyd: {config.WATCH_LOST_NODES_MAX} nodes were lost just after accepting this watch, so it may be "
    "the cause"
)
MOVE_DELAY_MAX_S: Final = 30.0
"""The limit of the backoff for a node that serves no watch."""
STAY_LAG_MAX_S: Final = 60.0
"""Watches leave a node that lags by more than this, even if that cancels some of them as compacted."""


def should_leave(
    *,
    outranked_s: float,
    move_delay_s: float,
    is_live: bool,
    is_merely_slow: bool,
    is_in_revision: bool,
    needs_compacted: bool,
) -> bool:
    """Decide whether watches leave a node after another has ranked better for `outranked_s`. Moving has two
    costs: the new node must resend a partly received revision, and it cannot serve compacted history. A very
    large revision can saturate the link and make any node seem silent for a moment, so the watches stay
    during a revision unless the node is lost."""
    must_stay = (is_in_revision and is_live) or (needs_compacted and is_merely_slow)
    return outranked_s >= move_delay_s and not must_stay


class Reader(Protocol):
    """Reads watches from a stream to a node."""

    move_delay_s: float
    """For how long another node must rank better before the reader leaves its node."""

    def is_in_revision(self) -> bool:
        """True while the reader waits for further fragments of a revision."""

    def survives_compaction(self, revision: int) -> bool:
        """True if a node that has compacted at this revision can resume all its watches in full."""

    async def drive(self, stream: MessageStream, is_leaving: Callable[[], bool]) -> None:
        """Read from the stream. After the last fragment of a revision, return if `is_leaving` says so. That
        may be the only chance to leave, because the next revision's fragments can follow without a pause."""


class Sources:
    """Chooses the node that serves watches."""

    def __init__(self, table: LeaderTable, links: Mapping[str, NodeLink], refused: Refused = ignore) -> None:
        self._on_refused = refused
        self._table = table
        self._links = links
        self._selector = NodeSelector(table, links)

    def choose(self, besides: str = "") -> NodeView | None:
        """Return one of the best nodes, excluding the address `besides` unless it is the only one. Raises
        Status if every endpoint refuses this proxy."""
        if self._table.no_endpoint:
            raise timeout_error(self._table).status()
        best = self._selector.best(besides)
        return random.choice(best) if best else None  # spread many proxies over the nodes

    def has_better_node(self, address: str) -> bool:
        """True if another node would serve better than the one at this address."""
        ranks = {view.address: rank for view, rank in self._selector.ranks().items()}
        own_rank = ranks.pop(address, None)
        # Moving all watches is not worth it for a node that is cut off too.
        return any(own_rank is None or rank < min(own_rank, Rank.CUT_OFF) for rank in ranks.values())

    def is_merely_slow(self, view: NodeView) -> bool:
        """True if the node is distant or behind, but can be expected to deliver its events in the end."""
        is_behind = self._table.health(view, current_time()) is NodeHealth.BEHIND
        is_distant = self._selector.ranks().get(view) in (Rank.FOLLOWER, Rank.LEADER)
        return is_distant or (is_behind and bool(view.leader) and view.lag_s < STAY_LAG_MAX_S)

    async def wait_change(self) -> None:
        await self._table.wait_change()

    async def has_survivor(self) -> bool:
        """Wait for an election timeout beyond any announced pause, and return True if a node has kept running
        all that time. Otherwise the whole cluster has failed, for which no watch is to blame."""
        began_at, survivors = current_time(), self._table.live_nodes()
        timeout_s = self._table.election_timeout_s
        with trio.move_on_after(timeout_s + max([view.pause_s for view in survivors], default=0.0)):
            while survivors := [view for view in survivors if view.live]:
                await self._table.wait_change()
        # A node that has lost power only falls silent.
        return any(view.live and view.heard_at > began_at + timeout_s / 2 for view in survivors)

    async def use(self, view: NodeView, reader: Reader, *, wants_large_read: bool = False) -> bool:
        """Let the reader drive a watch stream to the node until the reader returns, the stream ends, or
        `should_leave` says so. Return True if the node has died, and not just stopped or stalled. Raises
        Status for a permanent refusal. For `wants_large_read`, see `ClientWatch`."""
        link = self._links.get(view.address)
        if link is None:  # the link was lost after the node was chosen
            return False
        failure: Status | None = None
        outranked_at = math.inf

        def is_leaving() -> bool:
            nonlocal outranked_at
            now, is_outranked = current_time(), self.has_better_node(view.address)
            outranked_at = min(outranked_at, now) if is_outranked else math.inf
            return is_outranked and should_leave(
                outranked_s=now - outranked_at,
                move_delay_s=reader.move_delay_s,
                is_live=view.live,
                is_merely_slow=self.is_merely_slow(view),
                is_in_revision=reader.is_in_revision(),
                needs_compacted=not reader.survives_compaction(self._table.compacted_revision),
            )

        async def leave_in_time() -> None:
            while not is_leaving():
                # The table signals when a better node appears, but not when a reason to stay ends. So poll
                # while this node is outranked.
                with trio.move_on_after(math.inf if outranked_at == math.inf else RETRY_S):
                    await self._table.wait_change()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave_in_time)
            try:
                metadata = {CLIENT_API_VERSION: API_VERSION} if wants_large_read else None
                async with link.stream(WATCH, metadata=metadata) as stream:
                    await reader.drive(stream, is_leaving)
            except Status as status:
                failure = status
            except StreamEnded, OSError:
                pass  # the node has ended the stream, or was never reached: the caller chooses the next
            nursery.cancel_scope.cancel()
        if failure is not None and is_permanent(failure):
            self._on_refused(failure)
            raise failure
        # A process that dies has its connections closed. One that has fallen silent may only be stalled.
        if view.leaving or view.silent or (failure and failure.reason in (Reason.STOPPING, Reason.NO_ANSWER)):
            return False
        # The leader table may learn of the loss before this stream does.
        return (failure is not None and failure.code == errors.UNAVAILABLE) or not view.live


class Upstream:
    """Watches all feeds at one node. `on_compacted` is called for a feed whose next events are compacted, and
    `on_failed` for one that cannot be served. `on_progress` is called with a revision that all feeds have
    reached, and the number of the last progress request that this answers."""

    def __init__(
        self,
        sources: Sources,
        on_compacted: Callable[[Feed, int], None],
        on_failed: Callable[[Feed, Exception], None],
        on_progress: Callable[[int, int], None],
    ) -> None:
        self._sources = sources
        self._on_compacted = on_compacted
        self._on_failed = on_failed
        self._on_progress = on_progress
        self._feeds: dict[Feed, None] = {}
        self._to_create: OrderedDict[Feed, None] = OrderedDict()
        self._suspects: dict[Feed, None] = {}
        """A feed is a *suspect* if a node died between receiving the feed's watch and serving it: the feed's
        history may have overloaded that node. Suspects are created after all other feeds, one at a time."""
        self._to_cancel: OrderedDict[int, None] = OrderedDict()
        # Progress requests are numbered. Only one is in flight at a time, because a node may answer several
        # with one response.
        self._last_progress_asked = 0
        self._last_progress_sent = 0
        self._last_progress_answered = 0
        self._by_watch_id: dict[int, tuple[Feed, Fragments]] = {}
        self._last_watch_id = 0
        self._previous_node: NodeView | None = None
        """The node of the last stream."""
        self._moved_feeds: set[Feed] = set()
        """The feeds that `_previous_node` was serving."""
        self._is_returning = False
        """True if the next stream must go back to `_previous_node`, which may still have compacted
        history."""
        self._work = trio.Event()
        self.resumptions = 0
        self._advancing_responses = 0
        """The number of responses that have advanced a feed."""
        self.move_delay_s = 0.0
        """See `Reader`. The value grows while no node advances the feeds, because a node that is collecting
        very many events is slow to respond, and the next node would have to start over. It is reset when a
        node has caught all feeds up."""

    def is_in_revision(self) -> bool:
        return any(fragments.is_incomplete for _, fragments in self._by_watch_id.values())

    def survives_compaction(self, revision: int) -> bool:
        return all(is_whole(feed.next_revision, revision, prev_kv=feed.prev_kv) for feed in self._feeds)

    def add(self, feed: Feed) -> None:
        self._feeds[feed] = None
        self._to_create[feed] = None
        self._work.set()

    def remove(self, feed: Feed) -> None:
        del self._feeds[feed]
        self._to_create.pop(feed, None)
        self._suspects.pop(feed, None)
        self._moved_feeds.discard(feed)
        self._cancel_watch(feed)

    def renew(self, feed: Feed) -> None:
        """Recreate a feed's watch from its next revision, for example because its options have changed."""
        self._cancel_watch(feed)
        if feed not in self._suspects:  # suspects are created later, one at a time
            self._to_create[feed] = None
            self._work.set()

    def ask_progress(self) -> int:
        """Request progress for the feeds. Return the request's number."""
        self._last_progress_asked += 1
        self._work.set()
        return self._last_progress_asked

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            try:
                await self._follow_nodes()
            except Status as refusal:
                for feed in list(self._feeds):
                    self._on_failed(feed, refusal)
            await trio.sleep(redial_pause_s())

    async def _follow_nodes(self) -> None:
        """Watch the feeds at one node after another. Raises Status for a permanent refusal."""
        failed_address = ""
        while True:
            while not self._feeds:
                self._work = trio.Event()
                await self._work.wait()
            if any(feed.is_blamed for feed in self._feeds):
                await self._judge_suspects()
                continue
            view = self._previous_node if self._is_returning else self._sources.choose(besides=failed_address)
            self._is_returning = False
            if view is None:
                with trio.move_on_after(redial_pause_s()):
                    await self._sources.wait_change()
                continue
            if view.address == failed_address:
                await trio.sleep(redial_pause_s())
            advancing_before = self._advancing_responses
            if await self._sources.use(view, self):
                self._note_node_lost(view.address)
                if any(feed.pending_catch_ups and feed.lost_nodes for feed in self._feeds):
                    # A catch-up of the same range may have taken down another node at the same moment.
                    await trio.sleep(redial_pause_s())
            self.move_delay_s = (
                0.0
                if self._advancing_responses > advancing_before
                else min(2 * self.move_delay_s + 1, MOVE_DELAY_MAX_S)
            )
            failed_address = "" if self._sources.has_better_node(view.address) else view.address
            self.resumptions += 1
            self._moved_feeds = set()
            if not self._is_returning:
                self._previous_node = view
                self._moved_feeds = {feed for feed in self._feeds if feed.is_confirmed}

    async def drive(self, stream: MessageStream, is_leaving: Callable[[], bool]) -> None:
        self._reset_for_new_stream()
        failure: Status | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send, stream)
            try:
                await self._receive(stream, is_leaving)
            except Status as status:
                failure = status
            except StreamEnded:
                pass  # not an error: `run` resumes at the next node
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    def _reset_for_new_stream(self) -> None:
        self._by_watch_id.clear()
        self._to_cancel.clear()
        self._to_create = OrderedDict.fromkeys([feed for feed in self._feeds if not feed.lost_nodes])
        self._suspects = {feed: None for feed in self._feeds if feed.lost_nodes}
        self._last_progress_sent = self._last_progress_answered
        if self._suspects:  # the response shows that the other feeds are served
            self._last_progress_asked += 1
        for feed in self._feeds:
            feed.is_confirmed = feed.is_served = False

    def _note_node_lost(self, address: str) -> None:
        for feed, _ in list(self._by_watch_id.values()):
            if not feed.is_served:
                feed.lost_nodes.add(address)

    async def _judge_suspects(self) -> None:
        """Fail the feeds that are suspected of crashing nodes, before they reach another; unless all nodes
        have failed."""
        has_survivor = await self._sources.has_survivor()
        for feed in list(self._feeds):
            if not has_survivor:
                feed.lost_nodes.clear()
            elif feed.is_blamed:
                self._on_failed(feed, Status(errors.UNAVAILABLE, LOST_TEXT))

    # Requests.

    async def _send(self, stream: MessageStream) -> None:
        # If the stream fails here, the receiving task sees the same error.
        with suppress(StreamEnded, Status):
            while True:
                self._work = trio.Event()
                if requests := self._next_requests():
                    await stream.send_all(requests)
                else:
                    await self._work.wait()

    def _next_requests(self) -> list[WatchRequest]:
        """Return the requests to send together. They share a system call here, and a read at the node."""
        requests: list[WatchRequest] = []
        size_bytes = 0
        while size_bytes < SMALL_BYTES and (request := self._next_request()) is not None:
            requests.append(request)
            size_bytes += request.ByteSize()
        return requests

    def _next_request(self) -> WatchRequest | None:
        if self._to_cancel:
            watch_id, _ = self._to_cancel.popitem(last=False)
            request = WatchRequest()
            request.cancel_request.watch_id = watch_id
            return request
        if self._to_create:
            feed, _ = self._to_create.popitem(last=False)
            return self._create_request(feed)
        is_progress_in_flight = self._last_progress_sent != self._last_progress_answered
        if self._last_progress_asked > self._last_progress_sent and not is_progress_in_flight:
            self._last_progress_sent = self._last_progress_asked
            request = WatchRequest()
            request.progress_request.SetInParent()
            return request
        return None

    def _create_request(self, feed: Feed) -> WatchRequest:
        # Request progress too. Otherwise a feed without events would get no response, and would be a suspect
        # whenever its node dies. The progress request follows in the same message, so that the node needs
        # only one ReadIndex round for both.
        self._last_progress_asked += 1
        # Never reuse a watch id: responses for the old one may still be in flight.
        self._last_watch_id += 1
        feed.upstream_id = self._last_watch_id
        self._by_watch_id[feed.upstream_id] = feed, Fragments(EventOptions(prev_kv=feed.prev_kv))
        key, range_end = feed.key_range
        return WatchRequest(
            create_request=WatchCreateRequest(
                key=key,
                range_end=range_end,
                start_revision=feed.next_revision,
                prev_kv=feed.prev_kv,
                fragment=True,
                watch_id=feed.upstream_id,
            )
        )

    def _cancel_watch(self, feed: Feed) -> None:
        if self._by_watch_id.pop(feed.upstream_id, None) is not None:
            feed.is_confirmed = False
            self._to_cancel[feed.upstream_id] = None
            self._work.set()

    # Responses.

    async def _receive(self, stream: MessageStream, is_leaving: Callable[[], bool]) -> None:
        """Receive until the stream ends (which raises), or is to be left."""
        was_fragment = False
        while True:
            for response in await stream.receive_all():
                is_last_fragment = was_fragment and not response.fragment
                was_fragment = response.fragment
                if not self._handle(response) or (is_last_fragment and is_leaving()):
                    return
                if response.events:  # yield, so that the clients' senders and all other tasks can run
                    await trio.lowlevel.checkpoint()

    def _handle(self, response: WatchResponse) -> bool:
        """Process a node's response. Return False if the stream should be left for another node.

        A response without a watch id is a refusal, or else the answer to a progress request.
        """
        if response.watch_id == INVALID_WATCH_ID:
            if response.canceled:
                return self._handle_refusal(response.cancel_reason)
            self._handle_progress(response.header.revision)
            return True
        entry = self._by_watch_id.get(response.watch_id)
        if entry is not None:
            feed, fragments = entry
            # The leader table may have learned of the compaction only after the feeds had moved. The previous
            # node may still have their history, so return to it.
            has_moved_too_late = response.compact_revision and feed in self._moved_feeds
            if (
                has_moved_too_late
                and self._previous_node
                and self._sources.is_merely_slow(self._previous_node)
            ):
                self._is_returning = True
                return False
            self._handle_for_feed(feed, fragments, response)
        return True

    def _handle_progress(self, revision: int) -> None:
        """Process the answer to a progress request. It covers only the watches that the node had created by
        then, so only confirmed feeds advance; any other would skip events.

        The answer also shows that the current node has survived the feeds that it has so far, so the next
        suspect is sent now. Because suspects are sent one at a time, a crash identifies the feed that caused
        it.
        """
        for feed, _ in self._by_watch_id.values():
            if feed.is_confirmed:
                feed.on_served()
                feed.on_progress(revision)
        if all(feed.is_confirmed for feed in self._feeds):
            self.move_delay_s = 0.0
        self._last_progress_answered = self._last_progress_sent
        if self._last_progress_asked > self._last_progress_sent:
            self._work.set()
        if self._suspects:
            suspect = next(iter(self._suspects))
            del self._suspects[suspect]
            self._to_create[suspect] = None
            self.ask_progress()
        self._advancing_responses += 1
        self._on_progress(revision, self._last_progress_answered)

    def _handle_refusal(self, reason: str) -> bool:
        """Fail the feed whose watch a node refused to create. Return False if another node might accept it.
        Raises Status if the caller must authenticate again."""
        refusal = refusal_of(reason)
        if errors.needs_login(refusal):
            raise refusal
        if not is_permanent(refusal):
            return False
        # The node answers in the order of the requests.
        first_unconfirmed = next(
            ((number, feed) for number, (feed, _) in self._by_watch_id.items() if not feed.is_confirmed), None
        )
        if first_unconfirmed is None:
            return False
        watch_id, feed = first_unconfirmed
        self._cancel_watch(feed)
        del self._to_cancel[watch_id]
        self._on_failed(feed, Status(refusal.code, reason))
        return True

    def _handle_for_feed(self, feed: Feed, fragments: Fragments, response: WatchResponse) -> None:
        if response.canceled:
            self._cancel_watch(feed)
            del self._to_cancel[response.watch_id]
            if response.compact_revision:
                self._on_compacted(feed, response.compact_revision)
            elif response.cancel_reason:
                self._on_failed(feed, Status(errors.INTERNAL, response.cancel_reason))
            if feed in self._feeds:
                self.renew(feed)
        elif response.created:
            feed.is_confirmed = True
        elif response.events:
            try:
                if (batch := fragments.add(response)) is not None:
                    self._advancing_responses += 1
                    feed.deliver(batch)
                    feed.on_served()
                else:
                    fragments.prepare({watch.options for watch in feed.members})
            except Exception as error:
                self._on_failed(feed, error)
        else:  # the node is about to stop
            feed.on_progress(response.header.revision)
