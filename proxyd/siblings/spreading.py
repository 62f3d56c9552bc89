"""Rebalances the clients after a sibling (another proxyd on this machine) has started, because a load
balancer only distributes new connections.

A proxy *hands back* a connection by making its client reconnect through the balancer. Only connections that
are older than the sibling's start are handed back, so no connection moves twice for the same start, whatever
the balancer does.
"""

import math
from collections.abc import Callable, Sequence, Set
from typing import Final

import structlog
import trio

from proxyd.siblings.directory import Siblings
from raftd.serving.transport.balancer import Balancer
from raftd.shared.tasks.clock import current_time

ROUND_S: Final = 2.0
QUIET_ROUNDS: Final = 15
"""Spreading ends after this many rounds with nothing to move. Until then, clients that other proxies hand
back may still arrive here."""
MOVES_PER_ROUND_MAX: Final = 128
"""Each move costs a TLS handshake."""
TOLERATED_SHARE: Final = 0.1
"""A proxyd may keep this much more than the average."""


def surplus(own: int, sibling_counts: Sequence[int]) -> int:
    """Return how many connections to hand back in this round, given how many each proxyd has."""
    average = (own + sum(sibling_counts)) / (1 + len(sibling_counts))
    return min(int(own - average), MOVES_PER_ROUND_MAX) if own > average * (1 + TOLERATED_SHARE) else 0


async def keep_spread(siblings: Siblings, balancer: Balancer, on_moved: Callable[[Set[str]], None]) -> None:
    """Run until cancelled. `on_moved` gets the peers of the connections that were handed back."""
    known, sibling_started_at, rounds_left = await siblings.present(), -math.inf, 0
    while True:
        await trio.sleep(ROUND_S)
        former, known = known, await siblings.present()
        # A sibling has started or restarted since the last round.
        if known.items() - former.items():
            sibling_started_at, rounds_left = current_time(), QUIET_ROUNDS
        if not rounds_left:
            continue
        reports = (await siblings.reports()).values()
        counts = [report.balanced_connections for report in reports if report and report.table.leader]
        if len(counts) < len(reports):
            continue  # a client could land on a sibling that cannot serve it
        rounds_left -= 1
        count = surplus(balancer.connections, counts)
        if count and (peers := balancer.hand_back(count, sibling_started_at)):
            structlog.get_logger().info("handing clients back to the balancer", connections=len(peers))
            on_moved(peers)
            rounds_left = QUIET_ROUNDS
