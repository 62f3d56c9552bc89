"""Decides how a limit is shared among clients."""

from typing import Final

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome

RESERVE_DIVISOR: Final = 5
"""Beyond a shared bound lies a reserve of the bound divided by this, for the clients that hold little."""


def has_share(held: int, total: int, bound: int) -> bool:
    """True if a client that holds `held` of `total` may take more.

    Below the bound, any client may take more, so a lone client can use all of it. Beyond the bound lies a
    reserve. A client may take from the reserve only while it holds less than the reserve has left (Choudhury
    and Hahne's dynamic threshold). Whoever has used up the bound is therefore refused, and each further
    client can get half of what is left.
    """
    return total < bound or held < bound + bound // RESERVE_DIVISOR - total


def limit_reached(limit: str) -> Status:
    """Return the error for a client that is above its share of a limit. It begins with etcd's text."""
    code, text = errors.TOO_MANY_REQUESTS
    return Status(code, f"{text}: this client exceeds its share of the limit of {limit}", Outcome.NOT_DONE)
