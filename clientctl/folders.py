"""Keys as folders. However many keys a folder has, finding it costs a few of them.

page = await folders(client, "config/")
while page.next is not None:
    page = await folders(client, "config/", start=page.next)
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import trio

from clientctl.config import (
    FOLDER_DISTANCES,
    FOLDER_ENTRIES,
    FOLDER_KEYS,
    FOLDER_S,
    FOLDERS_COUNTED,
)
from clientctl.internal.key_ranges import Data, key_range, prefix_end, to_bytes
from clientctl.internal.kv_interface import Keys
from clientctl.internal.pagination import key_beyond
from clientctl.requests import range_request, txn_request
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse

_END: Final = b"\0"
"""As a `range_end` the end of all keys."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A folder, whose name ends with the separator, or a key. Names begin with the prefix."""

    name: bytes
    count: int = 0
    """Keys in a folder; 0 for a key, and if counting them takes long, as it can in the past."""
    mod_revision: int = 0
    """That of a key; 0 for a folder."""


@dataclass(frozen=True, slots=True)
class Page:
    """Some entries, in the order of their names, and where the next page begins; None after the last."""

    entries: Sequence[Entry]
    next: bytes | None


async def folders(
    client: Keys,
    prefix: Data,
    *,
    separator: Data = "/",
    start: Data = "",
    revision: int = 0,
    timeout: float | None = None,
) -> Page:
    """Return the folders and keys right within a prefix: at most `FOLDER_ENTRIES`, fewer if it takes long.

    Without a separator there are no folders. `revision` is as in `Client.get`, `timeout` is for each read.
    Raises `NotDone`.
    """
    search = _Search(to_bytes(prefix), to_bytes(separator), to_bytes(start))
    found, began, until = search.found, trio.current_time(), math.inf
    while search.place is not None and len(found) <= FOLDER_ENTRIES and trio.current_time() < until:
        parts = search.next_parts()
        limit = FOLDER_KEYS // len(parts)
        reads = [range_request(*part, limit=limit, keys_only=True, revision=revision) for part in parts]
        reply = await client.execute_txn(txn_request((), reads), timeout=timeout)
        for (_, part_end), read in zip(parts, reply.responses, strict=True):
            if not search.take(part_end, read.response_range):
                break
        if until == math.inf and found:
            # The first read of a page costs the most, and so should lead to more than one entry.
            until = trio.current_time() + max(FOLDER_S, trio.current_time() - began)
    place = search.place if len(found) <= FOLDER_ENTRIES else found[FOLDER_ENTRIES].name
    del found[FOLDER_ENTRIES:]
    await _count(client, found, revision, timeout)
    return Page(found, place)


class _Search:
    """Reads on behind each folder. `place` is where the next read begins; None if there is nothing more."""

    def __init__(self, prefix: bytes, separator: bytes, start: bytes) -> None:
        first, self._end = key_range(prefix, None, prefix=True, from_key=False)
        self._prefix = prefix
        self._separator = separator
        self._since = b""
        """`place` as it was before the last entry."""
        self._known = 0
        """How many entries were found before the last read."""
        self.found: list[Entry] = []
        self.place: bytes | None = start or first

    def next_parts(self) -> list[tuple[bytes, bytes]]:
        """Return ranges to read together, each of which may begin with another folder.

        They are as long as the last entries are apart, and then longer and longer. All that is left is read
        only if this found nothing, because a server counts all keys of a range.
        """
        place = self.place or self._end
        if len(self.found) == self._known:
            return [(place, self._end)]
        self._known = len(self.found)
        parts: list[tuple[bytes, bytes]] = []
        for distance in FOLDER_DISTANCES:
            part_end = key_beyond(self._since, place, distance, self._end)
            if part_end != self._end:
                part_end = part_end.rstrip(b"\0")  # where a folder ends, and not just behind it
            parts.append((parts[-1][1] if parts else place, part_end))
            if part_end == self._end:
                break
        return parts

    def take(self, part_end: bytes, reply: RangeResponse) -> bool:
        """Add what is new in the reply to one of these reads. Return False if this part has more."""
        for pair in reply.kvs:
            if self.place is None:
                return False
            if pair.key >= self.place:  # and not in the last folder
                self._add(pair)
        if self.place is None or (reply.more and (part_end == self._end or self.place < part_end)):
            return False
        self.place = None if part_end == self._end else max(self.place, part_end)
        return True

    def _add(self, pair: KeyValue) -> None:
        self._since = self.place or b""
        at = pair.key.find(self._separator, len(self._prefix)) if self._separator else -1
        if at < 0:
            self.found.append(Entry(pair.key, mod_revision=pair.mod_revision))
            self.place = pair.key + b"\0"
        else:
            name = pair.key[: at + len(self._separator)]
            self.found.append(Entry(name))
            beyond = prefix_end(name)
            self.place = None if beyond == _END else beyond


async def _count(client: Keys, found: list[Entry], revision: int, timeout: float | None) -> None:
    """Add the number of keys in each folder, as far as that is quick."""
    places = [at for at, entry in enumerate(found) if not entry.mod_revision]
    until = trio.current_time() + FOLDER_S
    # In the past each may take long.
    size = 1 if revision else FOLDERS_COUNTED
    for first in range(0, len(places), size):
        if trio.current_time() > until:
            return
        part = places[first : first + size]
        counting = [
            range_request(found[at].name, prefix=True, count_only=True, revision=revision) for at in part
        ]
        reply = await client.execute_txn(txn_request((), counting), timeout=timeout)
        for at, counted in zip(part, reply.responses, strict=True):
            found[at] = replace(found[at], count=counted.response_range.count)
