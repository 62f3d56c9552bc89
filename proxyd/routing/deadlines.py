"""Bounds how long a request may wait, and chooses the error for a wait that was in vain."""

import math
from collections.abc import Mapping

import trio

from proxyd.cluster.leader_table import LeaderTable
from raftd.shared import errors, limits
from raftd.shared.frontend import backend


def waiting_deadline(table: LeaderTable, deadline: float, now: float | None = None) -> float:
    """Return when waiting must end for a caller with this deadline (Trio's clock, inf for none).

    The result lies a little before the deadline, so that the answer still reaches the caller (hazard 92); at
    the very end it is half of the remaining time. If no endpoint can be a node it is now, because nobody
    corrects --endpoints within a request's time.
    """
    if now is None:
        now = trio.current_time()
    if table.no_endpoint:
        return now
    if deadline == math.inf:
        return now + limits.REQUEST_TIMEOUT_S + 2 * table.election_timeout_s
    return deadline - min(limits.DEADLINE_MARGIN_S, max(0.0, deadline - now) / 2)


def timeout_error(table: LeaderTable) -> errors.Error:
    """Return the error for a request whose time is up: etcd's, or that no endpoint is a node."""
    if table.no_endpoint:
        text = f"proxyd: no endpoint is a node of a cluster ({table.no_endpoint})"
        return errors.Error(errors.FAILED_PRECONDITION, text)
    return errors.NO_LEADER if table.leader is None else errors.TIMEOUT


def check_leader_wanted(table: LeaderTable, metadata: Mapping[str, str]) -> None:
    """Raise an error instead of waiting for a leader, if the client asks for that by metadata `hasleader:
    true`."""
    if not table.no_endpoint:  # or else the client is told that
        backend.check_leader_wanted(table, metadata)
