"""Bounds how long a request may wait, and chooses the error for a timeout."""

import math

from proxyd.cluster.leader_table import LeaderTable
from raftd.shared import errors, limits
from raftd.shared.tasks.clock import current_time


def waiting_deadline(table: LeaderTable, deadline: float, now: float | None = None) -> float:
    """Return when to stop waiting, for a caller with this deadline (on Trio's clock; inf for none).

    The result is slightly before the deadline, so that the error still reaches the caller; the margin is at
    most half of the remaining time. If no endpoint is a node, the result is the current time, because nobody
    will correct --endpoints during one request.
    """
    if now is None:
        now = current_time()
    if table.no_endpoint:
        return now
    if deadline == math.inf:
        return now + limits.REQUEST_TIMEOUT_S + 2 * table.election_timeout_s
    return deadline - min(limits.DEADLINE_MARGIN_S, max(0.0, deadline - now) / 2)


def timeout_error(table: LeaderTable) -> errors.Error:
    """Return the error for a request that has timed out: etcd's, or that no endpoint is a node."""
    if table.no_endpoint:
        text = f"proxyd: no endpoint is a node of a cluster ({table.no_endpoint})"
        return errors.Error(errors.FAILED_PRECONDITION, text)
    return errors.TIMEOUT if table.has_leader else errors.NO_LEADER
