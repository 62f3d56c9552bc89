"""A client that follows the remaining time of a long lease, and checks both of its bounds."""

import math

import trio

from clientctl.errors import KeyValueError
from raftd.shared.pb import rpc_pb2 as rpc
from tests.full_stack.addresses import ROOT_CLIENT
from tests.full_stack.clients import TIMEOUT_S
from tests.full_stack.coordination import CoordinatingClient
from tests.full_stack.vocabulary import SCRIPTED, means

PROLONGED_MAX_S = 60
POLL_S = 1.0
AGE_S = 66
AGEING = f"""
0.000 {ROOT_CLIENT} follows a lease of 100 s for {AGE_S + 8} s, and renews it every 1000 s
0.000 {ROOT_CLIENT} follows a lease of 100 s for {AGE_S + 8} s, and renews it every {AGE_S} s
0.000 {ROOT_CLIENT} follows a lease of 100 s for {AGE_S + 8} s, and renews it every 11 s
"""
"""A prologue. The other steps begin after `AGE_S`, when two of these leases are about to be renewed."""


class LongLeaseClient(CoordinatingClient):
    @means("follows a lease of {ttl} s for {seconds} s, and renews it every {period} s", feature=SCRIPTED)
    async def follow_lease(self, ttl: int, seconds: float, period: float) -> None:
        lease, began = next(self._known.numbers), self.story.now
        is_granted = await self._call(rpc.LeaseGrantRequest(ID=lease, TTL=ttl))
        await self._call(self._put(f"lease{lease}", lease=lease))
        promised_until, renew_at, lowest_s = began + ttl, began + period, ttl
        while is_granted and self.story.now < began + seconds and not self._known.history.jumps:
            await trio.sleep(max(0.0, min(POLL_S, renew_at - self.story.now)))
            if (now := self.story.now) >= renew_at - 1e-6:
                renew_at, lowest_s = now + period, ttl  # even an unanswered renewal may count
                if (renewal := await self._call(rpc.LeaseKeepAliveRequest(ID=lease))) and renewal.TTL > 0:
                    promised_until = now + ttl
            left_s = await self._remaining_s(lease)
            if left_s is None or self._known.history.jumps:
                continue
            self._check_bounds(lease, left_s, promised_until, lowest_s)
            if left_s < 0:
                late_s = self.story.now - promised_until
                return self.story.tell(f"lease {lease} has expired {math.floor(late_s)} s late")
            lowest_s = min(lowest_s, left_s)
        while not await self._call(rpc.LeaseRevokeRequest(ID=lease)) and await self._remaining_s(lease) != -1:
            await trio.sleep(POLL_S)
        return None

    def _check_bounds(self, lease: int, left_s: int, promised_until: float, lowest_s: int) -> None:
        """`lowest_s` is the least time that the lease has had since its last renewal."""
        self.story.count("checks of long leases")
        if self.story.now + left_s + 1 < promised_until:  # the reply is rounded down
            detail = f"lease {lease} has {left_s} s left, but was promised until {promised_until:.1f}"
            self.story.fail("a long lease is cut short", detail)
        if left_s > lowest_s + PROLONGED_MAX_S:
            self.story.fail("a long lease starts over", f"lease {lease} had {lowest_s} s, and has {left_s} s")

    async def _remaining_s(self, lease: int) -> int | None:
        try:
            credentials = await self.connection.credentials()
            reply = await self.connection.call(rpc.LeaseTimeToLiveRequest(ID=lease), TIMEOUT_S, credentials)
        except KeyValueError:
            return None
        return reply.TTL
