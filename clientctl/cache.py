"""A live dictionary: the keys under a prefix, loaded once and then kept current by a watch.

Each batch of events produces a new immutable `Snapshot`, so readers on any thread see complete revisions. An
idle watch is silent, so the cache also checks periodically that it has missed no change.
"""

import math
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, Mapping, Sequence, ValuesView
from typing import Final, Self, overload

import trio

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.connection.fork_detection import Seen
from clientctl.errors import ClientClosed, Compacted, InvalidRequest, KeyValueError, NotDone, WaitTimeout
from clientctl.handles.blocks import OpenBlocks
from clientctl.handles.dropping import close_when_dropped
from clientctl.handles.failures import Attempts, FailureLog
from clientctl.handles.waits import Reader
from clientctl.recipes.client_interface import RecipeClient
from clientctl.recipes.frozen_map import FrozenMap
from clientctl.recipes.outages import is_outage
from clientctl.requests import Data, to_bytes
from clientctl.watch import Watch
from raftd.shared.etcd.lock_recipe import quoted
from raftd.shared.lineage import differ
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchResponse

__all__ = ["Cache", "Snapshot"]

CACHE_RETRY_S: Final = 0.1
"""How long a cache waits after a failure, and between checks of whether its watch has caught up."""
CACHE_PROGRESS_REQUESTS: Final = 3
"""How often a cache asks whether its watch has caught up, before it has the server scan its prefix."""

CLOSED_TEXT: Final = "this cache is closed"


class _ByKey(Mapping[bytes, bytes]):
    """A mapping whose keys may be looked up as bytes or str."""

    @abstractmethod
    def __getitem__(self, key: Data) -> bytes: ...

    @overload
    def get(self, key: Data, /) -> bytes | None: ...

    @overload
    def get[Default](self, key: Data, /, default: bytes | Default) -> bytes | Default: ...

    def get(self, key: Data, default: object = None) -> object:
        """Return the value of `key`, or `default` if there is no such key."""
        try:
            return self[key]
        except KeyError:
            return default


class Snapshot(_ByKey):
    """An immutable view of the keys and values at one `revision` of the lineage `cluster_id`. Keys may be
    looked up as bytes or str."""

    def __init__(self, values: Mapping[bytes, bytes], revision: int, cluster_id: int = 0) -> None:
        self.revision = revision
        self.cluster_id = cluster_id
        self._values = values if isinstance(values, FrozenMap) else FrozenMap().updated(values)

    def __getitem__(self, key: Data) -> bytes:
        return self._values[to_bytes(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"Snapshot({dict(self._values)!r}, revision={self.revision})"

    def after(self, responses: Sequence[WatchResponse]) -> Snapshot:
        """Return a snapshot with these events applied, skipping those that this one already reflects.

        :meta private:
        """
        events = [
            event
            for response in responses
            for event in response.events
            if event.kv.mod_revision > self.revision
        ]
        if not events:
            return self
        changes = {event.kv.key: None if event.type == event.DELETE else event.kv.value for event in events}
        return Snapshot(self._values.updated(changes), events[-1].kv.mod_revision, self.cluster_id)

    def at(self, revision: int) -> Snapshot:
        """Return the same keys and values, labelled with a later revision.

        :meta private:
        """
        return Snapshot(self._values, revision, self.cluster_id)


class CacheView(_ByKey):
    """A read-only mapping of the keys under a prefix. Each lookup or iteration sees one revision and never
    waits for a server. Keys include the prefix, and may be looked up as bytes or str. `dict(cache)` looks up
    each key separately, so copy a snapshot instead: `dict(cache.snapshot())`."""

    @abstractmethod
    def snapshot(self) -> Snapshot:
        """Return the current keys and values, for several lookups at the same revision."""

    @property
    def revision(self) -> int:
        """The revision at which the cluster had exactly these keys and values."""
        return self.snapshot().revision

    def __getitem__(self, key: Data) -> bytes:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def items(self) -> ItemsView[bytes, bytes]:
        """Return the keys and values, all from the same revision."""
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        """Return the values, all from the same revision."""
        return self.snapshot().values()


class Cache(CacheView):
    """The cache that `Client.cache` returns. Use it as an async context manager."""

    def __init__(
        self,
        client: RecipeClient,
        nursery: trio.Nursery,
        keys: tuple[bytes, bytes],
        stale_after: Duration,
        seen: Seen | None = None,
    ) -> None:
        stale_after = seconds_of(stale_after, "stale_after")
        if not stale_after > 0:
            raise ValueError(f"stale_after must be greater than 0, not {stale_after}")
        self.fallback: Snapshot | None = None
        """Stale contents to start from if no server answers when the cache is entered."""
        self._nursery = nursery
        self._follower = _Follower(client, keys, stale_after, seen or Seen())
        self._blocks = OpenBlocks()
        self._start_lock = trio.Lock()
        self._finalizer = close_when_dropped(self, self._follower.close)

    def __repr__(self) -> str:
        return repr(self._follower)

    async def __aenter__(self) -> Self:
        if self._follower.is_closed:
            raise ClientClosed(CLOSED_TEXT)
        self._blocks.begin()
        try:
            async with self._start_lock:
                if not self._follower.is_started:
                    await self._follower.start(self._nursery, self.fallback)
        except BaseException:
            if self._follower.is_started:
                await self.__aexit__()
            else:
                self._blocks.end()  # entering may be tried again
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._blocks.end():
            self._follower.close()
            self._finalizer.detach()

    def snapshot(self) -> Snapshot:
        return self._follower.snapshot()

    @property
    def is_stale(self) -> bool:
        """False only if the cache is known to reflect every change older than `stale_after` seconds."""
        return self._follower.is_stale

    @property
    def error(self) -> KeyValueError | None:
        """Why the last attempt to reach a server failed; None after a success."""
        return self._follower.error

    async def wait(self, revision: int, *, timeout: Duration | None = None) -> Snapshot:
        """Wait until the cache reaches `revision`, and return a snapshot. The revision may come from a write
        to any key.

        Raises `WaitTimeout` after `timeout` seconds, and `InvalidRequest` if the user may no longer read the
        prefix.
        """
        return await self._follower.wait(revision, timeout)

    def changes(self) -> Reader[Snapshot]:
        """Iterate over snapshots: the current one, and then one after each change. A reader that cannot keep
        up skips to the latest snapshot. The loop continues through outages, and ends when the cache is
        closed. If a compaction or a restore forces the cache to reload, a snapshot may be identical to the
        previous one."""
        return _Changes(self)


class _Changes(Reader[Snapshot]):
    """The iterator of `Cache.changes`. It holds a reference to the cache, because a cache is closed when it
    is garbage collected, and the program may keep only the iterator."""

    def __init__(self, cache: Cache) -> None:
        super().__init__()
        self._cache = cache
        self._last_snapshot: Snapshot | None = None

    def __repr__(self) -> str:
        return f"<Changes of {self._cache!r}>"

    async def _next_item(self) -> Snapshot:
        with self._waits.wait():
            await trio.lowlevel.checkpoint()
            snapshot = await self._cache._follower.next_snapshot(self._last_snapshot)
        if snapshot is None:
            raise StopAsyncIteration
        self._last_snapshot = snapshot
        return snapshot


class _Follower:
    """Keeps the contents of a `Cache` current. This is a separate object so that the background task does not
    refer to the `Cache`. A cache that the program has dropped can then be garbage collected, which stops the
    task."""

    def __init__(
        self, client: RecipeClient, keys: tuple[bytes, bytes], stale_after: float, seen: Seen
    ) -> None:
        self.error: KeyValueError | None = None
        self.is_started = self.is_closed = False
        self._client = client
        self._seen = seen
        self._key, self._range_end = keys
        self._name = quoted(b"" if self._key == b"\0" else self._key)
        self._stale_after = stale_after
        self._current_time = trio.lowlevel.current_clock().current_time  # callable from other threads
        self._confirmed_at = -math.inf
        self._pending_confirmation = 0, -math.inf
        """A revision of the cluster, and the time it was requested. Once the cache reaches that revision, it
        is confirmed as of that time."""
        self._snapshot: Snapshot | None = None
        self._changed = trio.Event()
        self._run_scope = trio.CancelScope()
        self._watch_scope = trio.CancelScope()
        self._open_watch: Watch | None = None
        self._trusts_progress = False
        """True once the server is known to send no progress notification ahead of its events."""
        name = f"the cache {self._name}"
        refusals = FailureLog(f"{name} is no longer being updated", f"{name} is being updated again")
        self._follow_attempts, self._confirm_attempts = Attempts(refusals), Attempts(refusals)

    def __repr__(self) -> str:
        if (snapshot := self._snapshot) is None:
            return f"<Cache {self._name}, not entered>"
        contents = f"{len(snapshot)} keys at revision {snapshot.revision}"
        return f"<Cache {self._name}, {contents}{', stale' if self.is_stale else ''}>"

    async def start(self, nursery: trio.Nursery, fallback: Snapshot | None) -> None:
        """Load the keys, or take the `fallback` if no server answers. Then watch the keys in `nursery`."""
        if fallback is None:
            await self._client.outages.retry_transient(self._load)
        else:
            try:
                await self._load()
            except NotDone as error:
                self._snapshot, self.error = fallback, error
        is_loaded = self._snapshot is not fallback
        nursery.start_soon(self._run, is_loaded)
        self.is_started = True

    def close(self) -> None:
        self.is_closed = True
        self._run_scope.cancel()
        self._changed.set()

    def snapshot(self) -> Snapshot:
        if self._snapshot is None:
            raise RuntimeError(
                "the cache has not been entered: use it within `async with client.cache(…) as cache:`"
            )
        return self._snapshot

    @property
    def is_stale(self) -> bool:
        return (
            self.is_closed or self._is_forked or self._current_time() - self._confirmed_at > self._stale_after
        )

    @property
    def _is_forked(self) -> bool:
        """True if the client has seen that the cluster no longer has the snapshot's lineage."""
        return self._snapshot is not None and differ(self._snapshot.cluster_id, self._seen.cluster_id)

    async def wait(self, revision: int, timeout: Duration | None) -> Snapshot:
        with trio.move_on_after(timeout_of(timeout)):
            while self.snapshot().revision < revision or self._is_forked:
                if self.is_closed:
                    raise ClientClosed(CLOSED_TEXT)
                with trio.move_on_after(CACHE_RETRY_S):
                    await self._changed.wait()
                    continue
                await self._confirm()  # the write may have been outside the prefix
                if isinstance(self.error, InvalidRequest) and not isinstance(self.error, Compacted):
                    raise self.error
        if self.snapshot().revision < revision or self._is_forked:
            raise WaitTimeout.of(f"revision {revision}", timeout_of(timeout))
        return self.snapshot()

    async def next_snapshot(self, last: Snapshot | None) -> Snapshot | None:
        """Wait until the keys have changed since `last`. Return None once the cache is closed."""
        while not self.is_closed:
            if last is None or self.snapshot()._values is not last._values:
                return self.snapshot()
            await self._changed.wait()
        return None

    async def _run(self, is_loaded: bool) -> None:
        try:
            with self._run_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._follow_changes, is_loaded)
                    while True:
                        await trio.sleep(self._stale_after / 3)
                        await self._confirm_through_outages()
        except* trio.ClosedResourceError:
            pass  # the client has closed first
        finally:
            self.close()

    async def _load(self) -> None:
        requested_at = self._current_time()
        pages = [page async for page in self._client.get_pages(self._key, self._range_end)]
        values = {kv.key: kv.value for page in pages for kv in page.kvs}
        self._publish(Snapshot(values, pages[0].header.revision, pages[0].header.cluster_id))
        self._confirmed_at, self.error = requested_at, None

    async def _follow_changes(self, is_loaded: bool) -> None:
        """Apply watch events. Reload if events were compacted or the cluster has another lineage."""
        while True:
            try:
                if not is_loaded:
                    await self._load()
                    is_loaded = True
                with trio.CancelScope() as self._watch_scope:
                    await self._apply_events_until_fork()
                is_loaded = False
            except KeyValueError as error:
                self.error = error
                self._follow_attempts.failed(error.text)
                is_loaded = is_loaded and not isinstance(error, Compacted)
                await trio.sleep(CACHE_RETRY_S)

    async def _apply_events_until_fork(self) -> None:
        """Apply events. Return as soon as a response comes from another lineage, as it does after a
        restore."""
        cluster_id = self.snapshot().cluster_id
        watch = self._client.watch(self._key, self._range_end, start_revision=self.snapshot().revision + 1)
        watch.position.cluster_id = cluster_id
        async with watch:
            self._follow_attempts.succeeded()
            self._open_watch = watch
            try:
                while True:
                    responses = await watch.receive_all()
                    if differ(cluster_id, responses[-1].header.cluster_id):
                        return
                    self._apply(responses)
            finally:
                self._open_watch = None

    def _apply(self, responses: Sequence[WatchResponse]) -> None:
        snapshot = self.snapshot().after(responses)
        progress_revision = max(
            (response.header.revision for response in responses if not response.events), default=0
        )
        if self._trusts_progress and progress_revision > snapshot.revision:
            snapshot = snapshot.at(progress_revision)
        if snapshot is not self._snapshot:
            self._publish(snapshot)

    async def _confirm_through_outages(self) -> None:
        with self._client.outages.retry_log() as retry_log:
            await self._confirm()
            while self.error is not None and is_outage(self.error):
                retry_log.failed(self.error)
                await trio.sleep(CACHE_RETRY_S)
                await self._confirm()

    async def _confirm(self) -> None:
        """Find out whether the snapshot has missed a change. If not, advance it to the cluster's revision;
        otherwise the watch will deliver the change."""
        try:
            if not await self._confirm_by_progress():
                await self._confirm_by_scan()
        except KeyValueError as error:
            self.error = error
            if not is_outage(error):  # an outage is logged once for the whole client
                self._confirm_attempts.failed(error.text)
        else:
            self._confirm_attempts.succeeded()
            self.error = None

    async def _confirm_by_progress(self) -> bool:
        """Read the cluster's revision, and return True if the watch soon reaches it. Also return True
        if the reply cannot confirm this snapshot, because a scan would be of no use then."""
        if self._open_watch is None:
            return False
        requested_at = self._current_time()
        snapshot = self.snapshot()
        header = (await self._client.get(self._key, keys_only=True)).header
        if not self._confirm_once_reached(header, snapshot, requested_at):
            return True
        if self.snapshot().revision < header.revision and not self._trusts_progress:
            self._trusts_progress = not await self._client.reports_progress_early()
        for _ in range(CACHE_PROGRESS_REQUESTS):
            if self.snapshot().revision >= header.revision:
                break
            if not self._trusts_progress or not self._open_watch:
                break
            self._open_watch.subscription.request_own_progress()
            with trio.move_on_after(CACHE_RETRY_S):
                while self.snapshot().revision < header.revision:
                    await self._changed.wait()
        return self.snapshot().revision >= header.revision

    async def _confirm_by_scan(self) -> None:
        """Let the server compare every key of the prefix with the snapshot's revision."""
        requested_at = self._current_time()
        snapshot = self.snapshot()
        reply = await self._client.get(
            self._key, self._range_end, min_mod_revision=snapshot.revision + 1, keys_only=True, limit=1
        )
        # `count` ignores the filter, so it reveals deletions.
        is_unchanged = not reply.kvs and reply.count == len(snapshot)
        is_valid = self._confirm_once_reached(reply.header, snapshot, requested_at)
        if is_valid and is_unchanged and self.snapshot().revision < reply.header.revision:
            self._publish(snapshot.at(reply.header.revision))

    def _confirm_once_reached(self, header: ResponseHeader, snapshot: Snapshot, requested_at: float) -> bool:
        """Record that the cache is confirmed as of `requested_at` once it reaches the revision in `header`.

        `header` is from a linearizable read that was sent while the cache held `snapshot`. Return False, and
        record nothing, if the cluster's history does not continue that snapshot.
        """
        if snapshot.cluster_id != self.snapshot().cluster_id:
            return False  # the cache was reloaded during the read
        if header.revision < snapshot.revision or snapshot.cluster_id != header.cluster_id:
            self._watch_scope.cancel()
            return False
        self._pending_confirmation = header.revision, requested_at
        self._publish(self.snapshot())
        return True

    def _publish(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        revision, requested_at = self._pending_confirmation
        if snapshot.revision >= revision:
            self._confirmed_at = max(self._confirmed_at, requested_at)
        changed, self._changed = self._changed, trio.Event()
        changed.set()
