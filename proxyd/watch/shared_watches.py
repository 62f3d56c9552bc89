"""Tracks all watches of proxyd's clients, their feeds, the store's revision, and progress requests.

`proxyd.watch.stream` supplies the clients' watches, and `proxyd.watch.upstream` the events. A feed exists as
long as a watch is on it or about to join it.
"""

import random
from collections.abc import Callable, Mapping
from typing import Protocol

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_link import NodeLink
from proxyd.cluster.permanent_errors import Refused, ignore
from proxyd.routing.reads import Reads
from proxyd.watch.feed import CacheSize, ClientWatch, Feed, KeyRange
from proxyd.watch.upstream import LOST_TEXT, Sources, Upstream
from raftd.serving.frontend.send_pacing import SendPacing
from raftd.serving.frontend.watch_rules import METHOD, refusal_text
from raftd.serving.transport.local_calls import log_unexpected
from raftd.shared import errors, limits
from raftd.shared.errors import Status
from raftd.shared.limits import ATTEMPT_S, INTERVAL_S, POLL_S
from raftd.shared.pb.rpc_pb2 import RangeRequest, RequestOp, TxnRequest
from raftd.shared.session.fast_codec import revision_of
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised

_ANY_READ = b""
"""An empty transaction: every user may send it, and its reply's header has the revision."""


class ProgressWaiter(Protocol):
    """A client's stream that has asked for progress."""

    def on_progress(self, revision: int) -> int:
        """Called when all feeds have delivered everything up to `revision`. Return the revision at which to
        be called again, or 0."""

    def notify_due(self) -> bool:
        """Return True if periodic notifications are due and there is a watch to notify."""


class WatchLimits:
    """The limits shared by the watches of all users of a proxy."""

    def __init__(self) -> None:
        self.catch_ups = trio.CapacityLimiter(config.MAX_CATCH_UPS)
        self.feeds = 0
        self.cache_size = CacheSize()
        self.progress_turn = trio.Lock()


class SharedWatches:
    """The watches of one user, or of all anonymous clients. `known_revision` is the highest committed
    revision that proxyd has seen; it never decreases."""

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
        self.is_per_user = common is not None
        self.sources = Sources(table, links, refused)
        self.upstream = Upstream(
            sources=self.sources,
            on_compacted=self._on_compacted,
            on_failed=self._on_failed,
            on_progress=self._on_progress,
        )
        self.pacing = SendPacing(limits.WATCH_SENDS_PER_TURN, trio.lowlevel.checkpoint)
        self.catch_up_limit = self.common.catch_ups
        self.watches = 0
        self.catch_ups = 0
        self.streams: dict[ProgressWaiter, None] = {}
        self._table = table
        self.notify_s = notify_s
        self._reads = reads
        self._feeds: dict[KeyRange, Feed] = {}
        self._seen_revision = 0
        self._seen_compacted_revision = 0
        self._progress_revision = 0
        """The highest revision in an answer to a progress request."""
        self._waiters_to_ask: dict[ProgressWaiter, None] = {}
        """The waiters for which no progress request has been sent yet."""
        self._waiters_in_flight: dict[ProgressWaiter, int] = {}
        """The waiters of progress requests in flight, each with the request's number."""
        self._waiters_for_revision: dict[ProgressWaiter, int] = {}
        """The waiters for a revision that the store has not reached yet."""
        self._periodic_wait = trio.CancelScope()
        self._progress_answered = trio.Event()
        self._has_feeds = trio.Event()
        self._is_lookup_wanted = trio.Event()
        self._awaiting_lookup: list[Callable[[], None]] = []
        """Called when the next lookup of the revision, which has not begun yet, has ended. A stream adds one
        at a time."""

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            start_supervised(
                nursery,
                self.upstream.run,
                self.pacing.run,
                self._keep_asking_progress,
                self._notify_periodically,
            )
            start_supervised(nursery, self._look_up_revisions)

    # Revisions.

    @property
    def known_revision(self) -> int:
        self._seen_revision = max(self._seen_revision, self._table.revision)
        return self._seen_revision

    def saw_revision(self, revision: int) -> None:
        self._seen_revision = max(self._seen_revision, revision)

    def refresh_revision(self, done: Callable[[], None]) -> None:
        """Call `done` once `known_revision` is at least the store's revision at the time of this call. If no
        leader answers within `ATTEMPT_S`, `done` is called anyway, and `known_revision` may lack a write that
        was acknowledged just before an election."""
        self._awaiting_lookup.append(done)
        self._is_lookup_wanted.set()

    async def _look_up_revisions(self) -> None:
        """Ask a node for the revision, once for all callers of `refresh_revision` that are waiting.

        As with ReadIndex, a caller never joins the lookup in flight, because that lookup may have been
        answered before a write that the caller's client has already seen acknowledged.
        """
        while True:
            await self._is_lookup_wanted.wait()
            callbacks, self._awaiting_lookup = self._awaiting_lookup, []
            self._is_lookup_wanted = trio.Event()
            try:
                result = await self._reads.execute(_ANY_READ, current_time() + ATTEMPT_S, txn=True)
                if result.code == errors.OK:
                    self.saw_revision(revision_of(result.body))
            finally:
                for done in callbacks:
                    done()

    async def refusal(self, key_range: KeyRange) -> str:
        """Return why this user may not watch a range; empty if they may, or if no node answers in time.
        Without a leader no node is asked, since it may have missed a grant."""
        if self._table.leader is None:
            return ""
        key, range_end = key_range
        # Permissions are checked for both branches, but only the empty one is executed.
        range_request = RangeRequest(key=key, range_end=range_end)
        probe = TxnRequest(failure=[RequestOp(request_range=range_request)]).SerializeToString()
        deadline = current_time() + ATTEMPT_S
        result = await self._reads.execute(probe, deadline, txn=True)
        is_refused = errors.PERMISSION_DENIED_ERROR.matches(result) or errors.needs_login(result)
        return refusal_text(Status(result.code, result.text)) if is_refused else ""

    async def has_all_since(self, revision: int, key: bytes) -> bool:
        """True if no compaction has removed events that a watch from `revision` on needs. Also False if this
        user may not read the key, so that the node refuses the watch.

        The leader table learns of a compaction slightly after its caller does, so this asks a node. Without a
        leader it relies on the table.
        """
        if self._table.leader is not None and revision >= self._compacted_revision:
            deadline = current_time() + ATTEMPT_S
            read = RangeRequest(key=key, revision=revision).SerializeToString()
            result = await self._reads.execute(read, deadline)
            if errors.COMPACTED.matches(result):
                self._seen_compacted_revision = max(self._seen_compacted_revision, revision + 1)
            elif result.code == errors.PERMISSION_DENIED:
                return False
        return revision >= self._compacted_revision

    @property
    def _compacted_revision(self) -> int:
        """The lowest revision that may still exist, as far as proxyd knows."""
        return max(self._table.compacted_revision, self._seen_compacted_revision)

    # Watches.

    @property
    def feeds(self) -> int:
        return len(self._feeds)

    def attach(self, watch: ClientWatch, *, verify_first: bool = False) -> Feed | None:
        """Join the watch to its range's feed; it may be paused at once. If it must first catch up or ask a
        node (`proxyd.watch.catch_up`), return the feed instead; the caller must then call `on_catch_up_ended`
        when done."""
        feed = self._feed_for(watch)
        if verify_first or not self.has_reached(watch, feed):
            feed.pending_catch_ups += 1
            return feed
        feed.join(watch)
        self._drop_if_unwanted(feed)
        return None

    def has_reached(self, watch: ClientWatch, feed: Feed) -> bool:
        """True if the feed has all events that the watch needs. Compacted events are never delivered, even if
        they are cached."""
        return watch.next_revision >= max(feed.first_cached, self._compacted_revision)

    def on_catch_up_ended(self, feed: Feed) -> None:
        """Record that a catch-up for this feed has ended, successfully or not."""
        feed.pending_catch_ups -= 1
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
            start_revision = self.known_revision + 1
            if start_revision - watch.next_revision <= config.WATCH_RECENT_REVISIONS:
                start_revision = min(start_revision, watch.next_revision)
            feed = Feed(
                watch.key_range, start_revision, self.common.cache_size, prev_kv=watch.options.prev_kv
            )
            self._feeds[watch.key_range] = feed
            self.common.feeds += 1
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
            self.common.feeds -= 1
            feed.drop_cache()
            self.upstream.remove(feed)

    def _on_compacted(self, feed: Feed, compact_revision: int) -> None:
        feed.on_compacted(compact_revision)
        self._drop_if_unwanted(feed)

    def _on_failed(self, feed: Feed, error: Exception) -> None:
        """Cancel the watches of a feed that cannot be served. Later watches of its range get a new feed."""
        if not feed.members and not isinstance(error, Status):  # no stream will log it
            log_unexpected(METHOD, error)
        feed.on_failed(error)
        self._drop(feed)

    def give_up(self, feed: Feed) -> Status:
        """Cancel all watches of a feed that is suspected of crashing nodes, and return the error."""
        error = Status(errors.UNAVAILABLE, LOST_TEXT)
        self._on_failed(feed, error)
        return error

    # Progress.

    def ask_progress(self, waiter: ProgressWaiter) -> None:
        """Request progress. `waiter.on_progress` is called with the answer to a request sent after this
        call."""
        self._waiters_to_ask[waiter] = None
        self._periodic_wait.cancel()

    def leave(self, waiter: ProgressWaiter) -> None:
        """Forget a stream that has ended."""
        self._waiters_to_ask.pop(waiter, None)
        self._waiters_in_flight.pop(waiter, None)
        self._waiters_for_revision.pop(waiter, None)
        self.streams.pop(waiter, None)

    def _on_progress(self, revision: int, request_number: int) -> None:
        self.saw_revision(revision)
        self._progress_revision = max(self._progress_revision, revision)
        answered_waiters = [
            waiter for waiter, number in self._waiters_in_flight.items() if number <= request_number
        ]
        for waiter in answered_waiters:
            del self._waiters_in_flight[waiter]
            if wanted_revision := waiter.on_progress(revision):
                self._waiters_for_revision[waiter] = wanted_revision
        due_waiters = [
            waiter
            for waiter, wanted_revision in self._waiters_for_revision.items()
            if wanted_revision <= self.known_revision
        ]
        for waiter in due_waiters:
            del self._waiters_for_revision[waiter]
            self._waiters_to_ask[waiter] = None
        self._progress_answered.set()

    async def _keep_asking_progress(self) -> None:
        """Request progress from the node when a client asks, and periodically for the feeds themselves."""
        while True:
            while not self._feeds:
                self._waiters_in_flight, self._waiters_to_ask = {}, {}
                self._has_feeds = trio.Event()
                await self._has_feeds.wait()
            if not (self._waiters_to_ask or self._waiters_in_flight):
                with trio.CancelScope() as self._periodic_wait:
                    await self._wait_for_turn()
            self._drop_unwanted()
            if not self._feeds:  # without feeds, no waiter has a watch left
                self._waiters_in_flight, self._waiters_to_ask = {}, {}
            elif (
                self._waiters_in_flight
                or self._waiters_to_ask
                or self.known_revision > self._progress_revision
            ):
                await self._ask_once()

    async def _wait_for_turn(self) -> None:
        """Wait until the feeds' periodic progress request is due. The users take turns, so thousands of users
        cause no more requests than fifty would."""
        await trio.sleep(INTERVAL_S)
        if self.is_per_user:
            async with self.common.progress_turn:
                await trio.sleep(POLL_S)

    async def _ask_once(self) -> None:
        self._progress_answered = trio.Event()
        request_number = self.upstream.ask_progress()
        self._waiters_in_flight = {
            **dict.fromkeys(self._waiters_to_ask, request_number),
            **self._waiters_in_flight,
        }
        self._waiters_to_ask = {}
        with trio.move_on_after(ATTEMPT_S):
            await self._progress_answered.wait()
        if self._waiters_to_ask:
            await trio.sleep(POLL_S * random.uniform(*config.REDIAL_JITTER))

    def _drop_unwanted(self) -> None:
        for feed in [feed for feed in self._feeds.values() if not feed.is_wanted]:
            self._drop_if_unwanted(feed)

    async def _notify_periodically(self) -> None:
        while True:
            await trio.sleep(self.notify_s * random.uniform(*limits.WATCH_NOTIFY_JITTER))
            for stream in list(self.streams):
                if stream.notify_due():
                    self.ask_progress(stream)
