"""The retry policy for requests that any node can answer: try each candidate once, pause, and start over."""

import math
import random
from collections.abc import Awaitable, Callable, Container, Iterable
from typing import Final

import trio

from proxyd import config
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.node_view import NodeView
from proxyd.routing.deadlines import timeout_error
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import RETRY_S
from raftd.shared.tasks.clock import current_time

PASS_PAUSE_S: Final = RETRY_S / 2
"""The pause between two passes over the nodes, before jitter."""


def next_node(candidates: Iterable[NodeView], failed: Container[int]) -> NodeView | None:
    """Return the first candidate that has not failed yet, or None if the caller should `pause`."""
    return next((view for view in candidates if view.member_id not in failed), None)


async def pause(table: LeaderTable, deadline: float = math.inf) -> None:
    """Wait before the next pass over the nodes. Return early if the leader table changes or the deadline
    passes."""
    pause_s = PASS_PAUSE_S * random.uniform(*config.REDIAL_JITTER)
    with trio.move_on_at(min(deadline, current_time() + pause_s)):
        await table.wait_change()


async def with_failover[T](
    table: LeaderTable,
    candidates: Callable[[], list[NodeView]],
    attempt: Callable[[NodeView], Awaitable[T]],
    deadline: float,
    retryable: Container[int] = (errors.UNAVAILABLE,),
) -> T:
    """Return the result of the first attempt that does not fail with a retryable status code. No attempt
    starts after the deadline. Raises Status."""
    failed: set[int] = set()
    while current_time() < deadline:
        view = next_node(candidates(), failed)
        if view is None:
            await pause(table, deadline)
            failed.clear()
            continue
        try:
            return await attempt(view)
        except Status as status:
            if status.code not in retryable:
                raise
        failed.add(view.member_id)
    raise timeout_error(table).not_done()
