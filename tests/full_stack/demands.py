"""A client that makes every kind of call again and again, and fails the story if one kind is not served."""

from collections.abc import Awaitable, Callable

import trio

from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from tests.full_stack.long_leases import LongLeaseClient
from tests.full_stack.vocabulary import SCRIPTED, means

PAUSE_S = 0.3
OUTAGE_S = 8.0
"""The longest time without service. A machine that dies silently can cost as much: a client of the
library pings it at most every 6 s, and waits 2 s for the answer."""
DELAY_S = 0.3
"""How long a call may take once that time has passed."""
SLOW_DELAY_S = 2.0
"""The same while a path is slow. Slow progress is progress, so nobody has to avoid that path."""
LARGE_KIB = 3
"""More than one packet."""
SHORT_TTL_S, LONG_TTL_S = 2, 20


class DemandingClient(LongLeaseClient):
    @means("demands service for {seconds} s", feature=SCRIPTED)
    async def demand_service(self, seconds: float) -> None:
        """The trouble must begin within two seconds, and last to the end."""
        key, lease = self.name, next(self._known.numbers)
        await self._call(rpc.LeaseGrantRequest(ID=lease, TTL=LONG_TTL_S))
        await self.watch_past(key, back=0)
        calls = {
            "put": (lambda: self.put("a"), 0),
            "large put": (lambda: self.put_large("b", LARGE_KIB), 0),
            "large get": (lambda: self.get("b"), 0),
            "linearizable get": (lambda: self.get("a"), 0),
            "read at a revision": (lambda: self._call(rpc.RangeRequest(key=b"a", revision=self._ago(1))), 0),
            "watch": (lambda: self._sees_own_put(key), 0),
            "keepalive": (lambda: self._call(rpc.LeaseKeepAliveRequest(ID=lease)), 0),
            "expiry": (self._sees_expiry, SHORT_TTL_S + PAUSE_S),
        }
        async with trio.open_nursery() as nursery:
            for kind, (call, natural_s) in calls.items():
                nursery.start_soon(self._demand, kind, call, natural_s, seconds)
        await self._call(rpc.LeaseRevokeRequest(ID=lease))

    async def _demand(
        self, kind: str, call: Callable[[], Awaitable], natural_s: float, seconds: float
    ) -> None:
        """`natural_s` is how long the call takes in a healthy cluster."""
        end, longest_s, took_s = self.story.now + seconds - natural_s, 0.0, 0.0
        while self.story.now < end:
            began = self.story.now
            # A new leader gives each short lease its full TTL again.
            with trio.move_on_after(OUTAGE_S + 2 * natural_s) as waiting:
                while not await call():
                    await trio.sleep(PAUSE_S)
            if waiting.cancelled_caught:
                return self.story.fail(f"no {kind} is served", f"{self.name} since {began:.1f} s")
            took_s = self.story.now - began - natural_s
            longest_s = max(longest_s, took_s)
            await trio.sleep(PAUSE_S)
        self.story.tell(f"{self.name}: the longest wait for a {kind} was {longest_s:.1f} s")
        if took_s > (SLOW_DELAY_S if self.cluster.network.has_slow_path else DELAY_S):
            self.story.fail(f"a {kind} stays slow", f"{self.name}: {took_s:.1f} s")
        return None

    @means("puts {key}, and reads it while the other nodes are frozen for {seconds} s", feature=SCRIPTED)
    async def outlast_quorum(self, key: str, seconds: float) -> None:
        """Only the node in the client's name keeps running. A proxy has none, so n1 does."""
        first = self.name.partition("-at-")[2]
        survivor = first if first in self.cluster.nodes else "n1"
        written = await self.put(key)
        for name in self.cluster.nodes:
            if name != survivor:
                process = self.cluster.servers[name].process
                process.is_frozen = True
                self.cluster.world.after(seconds, process.thaw)
        reply = await self._call(rpc.RangeRequest(key=key.encode(), serializable=True), seconds)
        if reply and reply.header.revision >= written.header.revision:
            self.story.tell(f"{self.name} has read its write without a quorum")
        elif survivor == first or self._error != errors.REVISION_UNREACHABLE:
            self.story.fail("a serializable read needs a quorum", f"{self.name}: {self._error}")

    async def _sees_own_put(self, key: str) -> bool:
        if not (reply := await self.put(key)):
            return False
        watch = next(watch for watch in self._known.history.watches if watch.client == self.name)
        while not any(event.kv.mod_revision == reply.header.revision for event in watch.events):
            await trio.sleep(DELAY_S / 4)
        return True

    async def _sees_expiry(self) -> bool:
        lease = next(self._known.numbers)
        key = f"lease{lease}"
        if not await self._call(rpc.LeaseGrantRequest(ID=lease, TTL=SHORT_TTL_S)):
            return False
        if not await self._call(self._put(key, lease=lease)):
            return False
        while not (reply := await self.get(key)) or reply.kvs:
            await trio.sleep(PAUSE_S)
        return True
