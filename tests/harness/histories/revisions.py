"""The keys of a store at each of its revisions, built from its events."""

import math
from collections.abc import Iterable, Mapping
from itertools import groupby

from raftd.shared.pb.kv_pb2 import Event, KeyValue

EMPTY_REVISION = 1

Keys = Mapping[bytes, KeyValue]


class BrokenSequence(Exception):
    """The events skip or repeat a revision."""


class Revisions:
    """`changes[r]` leads from `keys[r - 1]` to `keys[r]`. Each revision has a table: meant for few keys."""

    def __init__(self, events: Iterable[Event], bumps: Iterable[int] = ()) -> None:
        """`bumps` are the revisions to which the store has jumped without a change. Raises BrokenSequence."""
        self.last = EMPTY_REVISION
        self.keys: dict[int, Keys] = {EMPTY_REVISION: {}}
        self.changes: dict[int, list[Event]] = {}
        self._bumps = sorted(bumps)
        for revision, group in groupby(events, lambda event: event.kv.mod_revision):
            self._bump_below(revision)
            if revision != self.last + 1:
                raise BrokenSequence(f"revision {revision} follows revision {self.last}")
            self.changes[revision] = [bare(event) for event in group]
            keys = dict(self.keys[self.last])
            for event in self.changes[revision]:
                apply(event, keys)
            self.keys[revision], self.last = keys, revision
        self._bump_below(math.inf)

    def _bump_below(self, end: float) -> None:
        while self._bumps and self._bumps[0] < end:
            revision = self._bumps.pop(0)
            self.keys[revision], self.last = self.keys[self.last], revision


def apply(event: Event, keys: dict[bytes, KeyValue]) -> None:
    if event.type == Event.PUT:
        keys[event.kv.key] = event.kv
    else:
        keys.pop(event.kv.key, None)


def bare(event: Event) -> Event:
    """Return the event without the previous version of its key."""
    return Event(type=event.type, kv=event.kv)


def deletion(key: bytes, revision: int) -> Event:
    return Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision))


def in_range(key: bytes, first: bytes, range_end: bytes) -> bool:
    if not range_end:
        return key == first
    return first <= key and (range_end == b"\0" or key < range_end)
