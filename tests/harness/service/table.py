"""What is served when. `cell` has the rules, which follow from docs/reference/guarantees.md.

A new fault names its `Effect`, and a new call what it `Need`s. Times are for the default election timeout.
"""

import math
from enum import Enum, Flag, auto
from typing import NamedTuple

PROMPT_S = 1.5
"""What any call may take at full load, on cores that all servers and clients share."""
FAILOVER_S = 4.0
"""To notice a member that fails, to elect another, and to retry there."""
SILENCE_S = 9.0
"""The library pings a quiet connection at most every 6 s, and waits 2 s for the answer."""
SLOWNESS_S = 10.0
"""For a proxy to tell a member that answers late from one that is busy."""
RESTART_S = 20.0
"""To start all members and replay their logs, or for TCP to end its backoff."""
EXPIRING_TTL_S = 2
"""The TTL of the leases whose expiry is timed."""
SYNCS_PER_WRITE = 4
"""A write may wait behind a commit of the log, which takes two syncs, and behind another write."""

NO_SPACE, UNAVAILABLE = "no space", "unavailable"
"""The refusals that a cell can name. A timeout is none."""


class Need(Flag):
    SERVER = 0
    LEADER = auto()
    COMMIT = auto()
    SPACE = auto()
    WRITE = LEADER | COMMIT | SPACE


CALLS = {
    "put": Need.WRITE,
    "get": Need.LEADER,
    "list": Need.LEADER,
    "serializable get": Need.SERVER,
    "transaction": Need.WRITE,
    "slow write": Need.WRITE,
    "short keepalive": Need.LEADER,
    "long keepalive": Need.LEADER | Need.COMMIT,
    "expiry": Need.WRITE,
    "lock": Need.LEADER,
    "watch": Need.LEADER,
    "readyz": Need.LEADER,
}
SERVED_WHILE_BEHIND = ("serializable get", "short keepalive", "long keepalive", "lock")
"""At a member that is behind, the other calls wait until it has caught up."""
NODE, PROXY, LIBRARY = ROUTES = "node", "proxy", "library"


class Effect(Enum):
    """What a fault does to the members that it strikes."""

    OUT = auto()
    """They are of no use to the cluster, but their machines still answer or refuse clients."""
    SILENT = auto()
    """Their clients may hear nothing at all."""
    SLOW_NETWORK = auto()
    SLOW_DISK = auto()
    FULL_DISK = auto()
    LAG = auto()
    """They fall behind, but still reach the leader."""
    MILD = auto()
    """Nothing has failed, although it may look so."""


class Situation(NamedTuple):
    """A row. `struck` has the names of the members. `sync_s` is the longest sync of a slow disk. A fault that
    `recurs` strikes more than once, and may cost a failover each time. One that `reboots` ends with a
    restart of those members. One that `lags` leaves them less capacity than the load needs."""

    effect: Effect
    struck: frozenset[str]
    strikes_leader: bool
    spares_majority: bool
    sync_s: float = 0.0
    recurs: bool = False
    is_over: bool = False
    reboots: bool = False
    lags: bool = False


class Column(NamedTuple):
    """A client of the route `NODE` stays with the node `at`, whatever happens to it."""

    call: str
    route: str
    at: str = ""

    def __str__(self) -> str:
        return f"{self.call} at {self.at or 'the ' + self.route}"


class Cell(NamedTuple):
    """A call is served, or gets one of the `refusals`, within `bound_s`. Once the situation has lasted that
    long, it is within `settled_s`. Unless it `may_retry`, that must be its first attempt, apart from
    timeouts if it `may_time_out`."""

    bound_s: float
    settled_s: float = PROMPT_S
    refusals: frozenset[str] = frozenset()
    may_retry: bool = True
    may_time_out: bool = False


NO_PROMISE = Cell(math.inf, math.inf)


def cell(situation: Situation, column: Column) -> Cell:
    if situation.effect is Effect.MILD:
        return _unharmed(situation, column)
    if column.call == "slow write":
        return NO_PROMISE  # its reply is too large to survive a real failure
    during = _with_majority(situation, column) if situation.spares_majority else _at_all(situation, column)
    if situation.recurs:
        during = during._replace(settled_s=during.bound_s)
    if not situation.is_over:
        return during
    if during == NO_PROMISE or (situation.reboots and not situation.spares_majority):
        return NO_PROMISE if column.call == "lock" else Cell(RESTART_S, FAILOVER_S, frozenset())
    if column.at in situation.struck and situation.spares_majority:
        return Cell(RESTART_S, FAILOVER_S)
    # A member that catches up costs the others' clients nothing.
    return during._replace(bound_s=during.settled_s)


def _unharmed(situation: Situation, column: Column) -> Cell:
    """No call fails anywhere. A member may report that it is not ready, which only redirects new work."""
    if column.call == "readyz":
        return Cell(FAILOVER_S, FAILOVER_S, frozenset({UNAVAILABLE} if column.at else ()))
    if situation.lags and column.at in situation.struck and column.call not in SERVED_WHILE_BEHIND:
        # The call waits until the member has caught up, which it cannot before the fault is over.
        bounds_s = (RESTART_S, FAILOVER_S) if situation.is_over else (math.inf, math.inf)
        return Cell(*bounds_s, may_retry=False, may_time_out=True)
    return Cell(FAILOVER_S, FAILOVER_S, may_retry=False)


def _with_majority(situation: Situation, column: Column) -> Cell:
    """Clients get at least the service that they would get if the struck member were dead."""
    is_silent = situation.effect in (Effect.SILENT, Effect.SLOW_NETWORK)
    if situation.effect is Effect.SLOW_NETWORK and situation.strikes_leader:
        return NO_PROMISE  # a slow link causes no election
    if column.at in situation.struck:
        if situation.effect in (Effect.LAG, Effect.SLOW_DISK) and column.call != "readyz":
            if (
                situation.effect is Effect.LAG
                and situation.strikes_leader
                and column.call == "serializable get"
            ):
                return NO_PROMISE  # it must first apply the writes that it has acknowledged as the leader
            return Cell(FAILOVER_S, FAILOVER_S) if column.call in SERVED_WHILE_BEHIND else NO_PROMISE
        # A member that lags but reaches the leader now and then refuses no call: it lets them wait.
        is_waiting = situation.lags and column.call not in (*SERVED_WHILE_BEHIND, "readyz")
        if is_silent or is_waiting or column.call == "lock":
            return NO_PROMISE
        return Cell(FAILOVER_S, FAILOVER_S, frozenset({UNAVAILABLE}))
    if situation.effect is Effect.SLOW_NETWORK and (column.call, column.route) == ("watch", PROXY):
        return Cell(SLOWNESS_S + PROMPT_S)  # it shares a stream with the load's watch, which falls behind
    # A new leader gives a lease its full TTL again, which runs out only after the failover.
    prolonged_s = EXPIRING_TTL_S if column.call == "expiry" and situation.strikes_leader else 0
    return Cell(SILENCE_S if is_silent and column.route == LIBRARY else FAILOVER_S, PROMPT_S + prolonged_s)


def _at_all(situation: Situation, column: Column) -> Cell:
    """A fault that all members share delays only the calls that need the affected resource."""
    need = CALLS[column.call]
    if situation.effect is Effect.FULL_DISK:
        return Cell(FAILOVER_S, PROMPT_S, frozenset({NO_SPACE} if Need.SPACE in need else ()))
    if situation.effect is Effect.SLOW_DISK:
        bound_s = PROMPT_S + (SYNCS_PER_WRITE * situation.sync_s if Need.COMMIT in need else 0)
        return Cell(bound_s, bound_s)
    return NO_PROMISE


def columns(nodes: list[str]) -> list[Column]:
    routes = [*((NODE, node) for node in nodes), (PROXY, ""), (LIBRARY, "")]
    return [
        Column(call, *route) for route in routes for call in CALLS if (call, route[0]) != ("readyz", LIBRARY)
    ]


def time_to_judge_s(situation: Situation, nodes: list[str]) -> float:
    """Return how long a situation must last for each of its cells to be able to fail."""
    bounds_s = [cell(situation, column).bound_s for column in columns(nodes)]
    return max(filter(math.isfinite, bounds_s), default=0.0) + PROMPT_S + 0.5
