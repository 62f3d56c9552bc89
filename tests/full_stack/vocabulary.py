"""The sentences of scripts. A method decorated with `@means` is called with the values in its sentence's
blanks."""

import math
import re
from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any, NamedTuple

from tests.harness.histories.access import AREAS

KEYS = ("a", "b", "c", "d")
NODES = ("leader", "leader", "leader", "follower", "follower", "n1", "n2", "n3", "n4")
PROXIES = ("p1", "p2")
USERS = ("ann", "bob")
QUEUES = ("LOCK", "ELECTION")
SCHEDULE = "SCHEDULE"
COORDINATED = ("LIST", "SEMAPHORE", "QUEUE", "RESULT")
SCRIPTED = "scripted"
"""A feature that no seed draws."""
BLANKS = {
    "key": KEYS,
    "other_key": KEYS,
    "keys": (*KEYS, "a..c", "b..z", "a..z", "a..z"),
    "count": (2, 3, 5, 8, 13),
    "size": (1, 2, 3, 3, 4, 5, 5),
    "kib": (10, 70, 300),
    "back": (0, 0, 1, 3, 10, 30),
    "lease": (1, 2, 3),
    "ttl": (2, 3),
    "seconds": (0.05, 0.2, 0.4, 0.7, 1.0, 1.5, 2.5, 4.0),
    "period": (10.0,),
    "ms": (5, 20, 60, 150, 400),
    "node": NODES,
    "others": ("all", "all", "nodes", "nodes", "nodes", "proxies", "clients", "leader", "follower"),
    "thread": ("store-log", "worker", "worker", "store-flush", "worker"),
    "server": (*NODES, *PROXIES, *PROXIES),
    "user": USERS,
    "area": AREAS,
    "access": ("read", "write", "readwrite", "readwrite"),
    "token": ("first", "first", "missing"),
    "password": ("current", "first", "empty"),
    "way": ("in-a-block", "on-a-given-lease", "twice-on-one-lease", "without-a-block"),
    "path": ("n1>n2:2380", "n1<n2:2380"),
    "fault": ("cut", "refused", "slow", "small-only"),
    "effect": ("OUT", "SILENT"),
    "suspicions": ("overdue-reads",),
    "hours": (1, 7, 13, 13, 25, 25, 24 * 7),
}
"""What random scripts fill in. Other scripts may have any value of the same type."""
_BLANK = re.compile(r"\{(\w+)\}")


class Sentence(NamedTuple):
    pattern: str
    weight: float
    """How often random scripts have it, beside the others of its class."""
    method: Callable[..., Any]
    feature: str
    """Random scripts have it only if their seed draws this feature. Empty: all may have it."""

    def draw(self, random: Random) -> str:
        return _BLANK.sub(lambda blank: str(random.choice(BLANKS[blank[1]])), self.pattern)


def means(pattern: str, weight: float = 1, feature: str = "") -> Callable[[Any], Any]:
    def mark(method: Any) -> Any:
        method.sentence = Sentence(pattern, weight, method, feature)
        return method

    return mark


@cache
def sentences(actor: type) -> list[Sentence]:
    members = (getattr(actor, name) for name in dir(actor))
    return [member.sentence for member in members if hasattr(member, "sentence")]


def understand(actor: type, words: str) -> tuple[Sentence, dict[str, object]]:
    """Return the sentence and what fills its blanks. Raises ValueError."""
    for sentence in sentences(actor):
        if found := re.fullmatch(_BLANK.sub(r"(?P<\1>\\S+)", sentence.pattern), words):
            blanks = {name: type(min(BLANKS[name]))(text) for name, text in found.groupdict().items()}
            if not all(isinstance(it, str) or 0 <= it < math.inf for it in blanks.values()):
                raise ValueError(f"the numbers in {words!r} must be finite, and not negative")
            return sentence, blanks
    raise ValueError(f"{actor.__name__} has no sentence {words!r}")
