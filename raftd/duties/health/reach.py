"""While the leader is unreachable, finds out which other members this one could form a majority with."""

import math
from collections.abc import Callable

import trio

from raftd.duties.health.waits import MEMORY_S
from raftd.peers.links import PeerLinks
from raftd.shared.limits import INTERVAL_S
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.client.path_probe import PROBE_S


async def keep_probing(links: PeerLinks, member: int, on_result: Callable[[bool], None]) -> None:
    """Report whether large messages get through to a member, until cancelled.

    A path that has failed within `MEMORY_S` is still reported as broken. If its fault affected all members,
    the leader's connections are about to recover too, and an election would be pointless.
    """
    failed_at = -math.inf
    while True:
        if await links.probe(member, PROBE_S):
            failed_at = current_time()
        on_result(current_time() > failed_at + MEMORY_S)
        await trio.sleep(INTERVAL_S)
