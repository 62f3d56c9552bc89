"""The rule by which clients share a bound."""

from raftd.shared.usage import limits


def has_share(held: int, total: int, bound: int) -> bool:
    """True if a client that holds `held` of `total` may take more.

    Up to the bound anybody may, so a lone client can use all of it. Beyond it lies a reserve, of which a
    client may hold as much as remains free (Choudhury and Hahne's dynamic threshold). Whoever has used up the
    bound is therefore refused, and each further client can get half of what is left.
    """
    return total < bound or held < bound + bound // limits.RESERVE_DIVISOR - total
