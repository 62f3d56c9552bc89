"""Clients that also keep caches and claim the ticks of a schedule, if they use the library."""

from contextlib import suppress
from datetime import UTC, datetime

import trio

from clientctl import schedule
from clientctl.errors import KeyValueError
from clientctl.requests import prefix_end
from raftd.shared.pb.rpc_pb2 import RangeRequest
from tests.full_stack.clients import TIMEOUT_S
from tests.full_stack.connections import Library
from tests.full_stack.locks import LockingClient
from tests.full_stack.vocabulary import SCHEDULE, means

STALE_AFTER_S, KEPT_STALE_AFTER_S = 0.3, 1.5
TICK_S = 0.1
CLOCK_ERRORS_S = (0, 0, -0.25, 0.25)


class RecipeClient(LockingClient):
    @means("caches {key} for {seconds} s", 4, "recipes")
    async def cache(self, key, seconds):
        if not isinstance(self.connection, Library):
            return
        await self.connection.credentials()
        try:
            async with self.connection.cache(key, stale_after=STALE_AFTER_S) as cache:
                with trio.move_on_after(seconds):
                    await self._check_freshness(cache)
                snapshot = await cache.wait(self._known.revision, timeout=TIMEOUT_S)
        except KeyValueError as error:
            self.story.tell(f"{self.name}: a cache fails, {error}")
            return
        prefix = key.encode()
        stored = await self._call(
            RangeRequest(key=prefix, range_end=prefix_end(prefix), revision=snapshot.revision)
        )
        if stored:
            self.story.count("caches compared")
            self.story.tell(f"{self.name} has cached {snapshot}")
            if snapshot != {kv.key: kv.value for kv in stored.kvs}:
                self.story.fail("a cache differs from the store", f"{self.name}: {snapshot}")

    async def keep_cache(self, key):
        """Keep a cache open to the end of the history."""

        async def keep():
            with suppress(KeyValueError):
                async with self.connection.cache(key, stale_after=KEPT_STALE_AFTER_S) as cache:
                    self._known.caches.append((self, key.encode(), cache))
                    await trio.sleep_forever()

        if isinstance(self.connection, Library):
            await self.connection.credentials()
            self.tasks.start_soon(keep)

    async def _check_freshness(self, cache):
        while True:
            acknowledged = self._known.revision
            await trio.sleep(STALE_AFTER_S + 0.01)
            if not cache.is_stale and cache.revision < acknowledged:
                self.story.fail("a stale cache does not say so", f"{self.name} lacks revision {acknowledged}")

    @means("claims ticks for {seconds} s", 4, "recipes")
    async def claim_ticks(self, seconds):
        if not isinstance(self.connection, Library):
            return
        # All clients share this function, so the clock jumps whenever one of them begins.
        error_s = self.cluster.world.running.random.choice(CLOCK_ERRORS_S)
        schedule.now = lambda: datetime.fromtimestamp(1e9 + self.story.now + error_s, UTC)
        await self.connection.credentials()
        try:
            with trio.move_on_after(seconds):
                async for tick in self.connection.every(SCHEDULE, seconds=TICK_S, skip_missed=error_s > 0):
                    self._note(tick)
        except KeyValueError as error:
            self.story.tell(f"{self.name}: a schedule fails, {error}")

    def _note(self, tick):
        self.story.count("ticks claimed")
        self.story.tell(f"{self.name} claims the tick {tick.due:%M:%S.%f}")
        for due, revision in self._known.ticks.items():
            if due == tick.due or (due < tick.due) != (revision < tick.revision):
                self.story.fail("a tick is claimed twice or out of order", f"{self.name}: {tick.due}")
        self._known.ticks[tick.due] = tick.revision
