"""All watches of proxyd's clients, their feeds, the store's revision, and progress.

`proxyd.watch.stream` brings the clients' watches, `proxyd.watch.upstream` the events. A feed exists as long
as a watch is on it or about to join it.
"""

import random
from collections.abc import Mapping
from typing import Protocol

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused, ignore
from proxyd.routing.connection_state import ConnectionState
from proxyd.routing.reads import Reads
from proxyd.watch.feed import ClientWatch, Feed, Kept, KeyRange
from proxyd.watch.upstream import LOST_TEXT, Sources, Upstream
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.frontend.outbox import Backlog
from raftd.shared.frontend.send_pacing import SendPacing
from raftd.shared.frontend.watch_rules import METHOD, refusal_text
from raftd.shared.pb.rpc_pb2 import RangeRequest, RequestOp, TxnRequest
from raftd.shared.session_stream.fast_codec import revision_of
from raftd.shared.transport.server.grpc_server import log_unexpected

_ANY_READ = b""
"""A transaction that does nothing: every user may make it, and its reply's header has the revision."""


class ProgressWaiter(Protocol):
    """A client's stream that has asked for progress."""

    def progressed(self, revision: int) -> int:
        """Take the news that all feeds have delivered everything up to `revision`. Return the revision from
        which on to be told again, or 0."""

    def notify_due(self) -> bool:
        """Return True if periodic notifications are due and there is a watch to notify."""


class WatchLimits:
    """The bounds that the watches of all users of a proxy share."""

    def __init__(self) -> None:
        self.catch_ups = trio.CapacityLimiter(config.MAX_CATCH_UPS)
        self.backlog = Backlog()
        self.kept = Kept()
        self.progress_turn = trio.Lock()


class SharedWatches:
    """`known_revision` is the highest committed revision that proxyd has heard of; it never goes back."""

    def __init__(
        self,
        table: LeaderTable,
        reads: Reads,
        links: Mapping[str, NodeLink],
        notify_s: float = limits.WATCH_NOTIFY_S,
        common: WatchLimits | None = None,
        refused: Refused = ignore,
    ) -> None:
        self.common = common or WatchLimits()
        self.is_of_user = common is not None
        self.sources = Sources(table, links, refused)
        self.upstream = Upstream(self.sources, self._compacted, self._failed, self._progressed)
        self.pacing = SendPacing(limits.WATCH_SENDS_PER_TURN, trio.lowlevel.checkpoint)
        self.catch_up_limit = self.common.catch_ups
        self.backlog = self.common.backlog
        """Bytes that wait for all clients' streams."""
        self.watches = 0
        self.catch_ups = 0
        self.streams: dict[ProgressWaiter, None] = {}
        self._table = table
        self.notify_s = notify_s
        self._reads = reads
        self._feeds: dict[KeyRange, Feed] = {}
        self._kept = self.common.kept
        self._heard_revision = 0
        self._heard_compacted_revision = 0
        self._reached_revision = 0
        self._asking: dict[ProgressWaiter, None] = {}
        self._asked_now: dict[ProgressWaiter, int] = {}
        """Those for whom the node is being asked, each with the number of the question."""
        self._asking_later: dict[ProgressWaiter, int] = {}
        """Those to be told when the store has reached a revision that is yet to come."""
        self._idle = trio.CancelScope()
        self._answered = trio.Event()
        self._has_feeds = trio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.upstream.run)
            nursery.start_soon(self.pacing.run)
            nursery.start_soon(self._ask_progress)
            nursery.start_soon(self._notify)

    # Revisions.

    @property
    def known_revision(self) -> int:
        self._heard_revision = max(self._heard_revision, self._table.revision)
        return self._heard_revision

    def heard(self, revision: int) -> None:
        self._heard_revision = max(self._heard_revision, revision)

    async def current_revision(self) -> int:
        """Return the store's revision, not older than this call. While no leader is known, return the highest
        known one.

        Either is right for a watch from now on, because later commits have a higher revision.
        """
        if self._table.leader is not None:
            deadline = trio.current_time() + config.WATCH_NOW_TIMEOUT_S
            result = await self._reads.execute(_ANY_READ, deadline, ConnectionState(), txn=True)
            if result.code == errors.OK:
                self.heard(revision_of(result.body))
        return self.known_revision

    async def refusal(self, key_range: KeyRange) -> str:
        """Return why this user may not watch a range; nothing if they may, or no node tells in time. Without
        a leader a node may have missed a grant, so none is asked."""
        if self._table.leader is None:
            return ""
        key, range_end = key_range
        # Rights are checked for both branches, and only the other one is executed.
        unread = RangeRequest(key=key, range_end=range_end)
        probe = TxnRequest(failure=[RequestOp(request_range=unread)]).SerializeToString()
        deadline = trio.current_time() + config.WATCH_NOW_TIMEOUT_S
        result = await self._reads.execute(probe, deadline, ConnectionState(), txn=True)
        error = result.code, result.text
        is_refused = error == errors.PERMISSION_DENIED_ERROR or error in errors.SIGN_IN_NEEDED
        return refusal_text(Status(result.code, result.text)) if is_refused else ""

    async def has_all_since(self, revision: int, key: bytes) -> bool:
        """True if no compaction has removed events that a watch from `revision` on needs. False also if this
        user may not read the key: then the node refuses the watch.

        The leader table tells of a compaction a little later than its caller is answered, so the store is
        asked; while no leader is known, the table's word counts.
        """
        if self._table.leader is not None and revision >= self._compacted_revision:
            deadline = trio.current_time() + config.WATCH_NOW_TIMEOUT_S
            read = RangeRequest(key=key, revision=revision).SerializeToString()
            result = await self._reads.execute(read, deadline, ConnectionState())
            if (result.code, result.text) == errors.COMPACTED:
                self._heard_compacted_revision = max(self._heard_compacted_revision, revision + 1)
            elif result.code == errors.PERMISSION_DENIED:
                return False
        return revision >= self._compacted_revision

    @property
    def _compacted_revision(self) -> int:
        """The lowest revision that may still be there, as far as proxyd has heard."""
        return max(self._table.compacted_revision, self._heard_compacted_revision)

    # Watches.

    @property
    def feeds(self) -> int:
        return len(self._feeds)

    def has_room(self, key_range: KeyRange) -> bool:
        """True if one more watch of this range may be taken."""
        if self.watches >= config.MAX_WATCHES:
            return False
        return key_range in self._feeds or len(self._feeds) < config.MAX_FEEDS

    def attach(self, watch: ClientWatch, *, asks_first: bool = False) -> Feed | None:
        """Join the watch to the feed of its range; it may be paused at once. If it has to catch up first, or
        to ask a node (`proxyd.watch.catch_up`), return the feed instead; then `not_expected` must follow."""
        feed = self._feed_for(watch)
        if asks_first or not self.has_reached(watch, feed):
            feed.expected += 1
            return feed
        feed.join(watch)
        self._drop_if_unwanted(feed)
        return None

    def has_reached(self, watch: ClientWatch, feed: Feed) -> bool:
        """True if the feed has all events that the watch needs. Compacted events are not shown to anybody,
        even if they are kept here."""
        return watch.next_revision >= max(feed.first_kept, self._compacted_revision)

    def not_expected(self, feed: Feed) -> None:
        """Note that a catch-up towards this feed has ended, in one way or another."""
        feed.expected -= 1
        self._drop_if_unwanted(feed)

    def detach(self, watch: ClientWatch) -> None:
        """Take a watch off its feed."""
        feed = watch.feed
        if feed is not None:
            feed.leave(watch)
            self._drop_if_unwanted(feed)

    def _feed_for(self, watch: ClientWatch) -> Feed:
        feed = self._feeds.get(watch.key_range)
        if feed is None:
            start = self.known_revision + 1
            if start - watch.next_revision <= config.WATCH_RECENT_REVISIONS:
                start = min(start, watch.next_revision)
            feed = Feed(watch.key_range, start, self._kept, prev_kv=watch.options.prev_kv)
            self._feeds[watch.key_range] = feed
            self.upstream.add(feed)
            self._has_feeds.set()
        elif watch.options.prev_kv and not feed.prev_kv:
            feed.start_prev_kv()
            self.upstream.renew(feed)
        return feed

    def _drop_if_unwanted(self, feed: Feed) -> None:
        if not feed.is_wanted:
            self._drop(feed)

    def _drop(self, feed: Feed) -> None:
        if self._feeds.get(feed.key_range) is feed:
            del self._feeds[feed.key_range]
            feed.drop_kept()
            self.upstream.remove(feed)

    def _compacted(self, feed: Feed, compact_revision: int) -> None:
        feed.compacted(compact_revision)
        self._drop_if_unwanted(feed)

    def _failed(self, feed: Feed, error: Exception) -> None:
        """End the watches of a feed that cannot be served. Others of its range begin after the present."""
        if not feed.members and not isinstance(error, Status):  # no stream will log it
            log_unexpected(METHOD, error)
        feed.failed(error)
        if feed.is_blamed:  # those that would join it later are ended by `catch_up`
            self._drop(feed)
            return
        feed.reached(self.known_revision)
        feed.drop_kept()
        self._drop_if_unwanted(feed)

    def give_up(self, feed: Feed) -> Status:
        """End all watches of a feed with which nodes were lost, and return the reason."""
        reason = Status(errors.UNAVAILABLE, LOST_TEXT)
        self._failed(feed, reason)
        return reason

    # Progress.

    def ask_progress(self, waiter: ProgressWaiter) -> None:
        """Have `waiter.progressed` called with an answer that was asked for after this call."""
        self._asking[waiter] = None
        self._idle.cancel()

    def leave(self, waiter: ProgressWaiter) -> None:
        """Forget a stream that has ended."""
        self._asking.pop(waiter, None)
        self._asked_now.pop(waiter, None)
        self._asking_later.pop(waiter, None)
        self.streams.pop(waiter, None)

    def _progressed(self, revision: int, question: int) -> None:
        self.heard(revision)
        self._reached_revision = max(self._reached_revision, revision)
        for waiter in [waiter for waiter, asked in self._asked_now.items() if asked <= question]:
            del self._asked_now[waiter]
            if wanted := waiter.progressed(revision):
                self._asking_later[waiter] = wanted
        for waiter in [it for it, wanted in self._asking_later.items() if wanted <= self.known_revision]:
            del self._asking_later[waiter]
            self._asking[waiter] = None
        self._answered.set()

    async def _ask_progress(self) -> None:
        """Ask the node for progress when a client does, and now and then for the feeds themselves."""
        while True:
            while not self._feeds:
                self._asked_now, self._asking = {}, {}
                self._has_feeds = trio.Event()
                await self._has_feeds.wait()
            if not (self._asking or self._asked_now):
                with trio.CancelScope() as self._idle:
                    await self._wait_for_turn()
            self._drop_unwanted()
            if not self._feeds:  # then nobody that asked has a watch to be told of
                self._asked_now, self._asking = {}, {}
            elif self._asked_now or self._asking or self.known_revision > self._reached_revision:
                await self._ask_once()

    async def _wait_for_turn(self) -> None:
        """Wait until the feeds are due. Users take turns, so thousands of them cost no more than
        fifty."""
        await trio.sleep(config.WATCH_PROGRESS_S)
        if self.is_of_user:
            async with self.common.progress_turn:
                await trio.sleep(config.WATCH_PROGRESS_TURN_S)

    async def _ask_once(self) -> None:
        self._answered = trio.Event()
        question = self.upstream.ask_progress()
        self._asked_now = {**dict.fromkeys(self._asking, question), **self._asked_now}
        self._asking = {}
        with trio.move_on_after(config.WATCH_PROGRESS_TIMEOUT_S):
            await self._answered.wait()
        if self._asking:
            await trio.sleep(config.WATCH_PROGRESS_RETRY_S * random.uniform(*config.REDIAL_JITTER))

    def _drop_unwanted(self) -> None:
        for feed in [feed for feed in self._feeds.values() if not feed.is_wanted]:
            self._drop_if_unwanted(feed)

    async def _notify(self) -> None:
        while True:
            await trio.sleep(self.notify_s * random.uniform(*limits.WATCH_NOTIFY_JITTER))
            for stream in list(self.streams):
                if stream.notify_due():
                    self.ask_progress(stream)
