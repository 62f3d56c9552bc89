"""Lists keys as a hierarchy. In this module, a folder is a key prefix that ends with the separator. Finding
one reads only a few of its keys, however many it holds. `folders` takes the Trio client.

page = await folders(client, "config/")
while page.next is not None:
    page = await folders(client, "config/", start=page.next)
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

lazy import trio

from clientctl.arguments.durations import Duration
from clientctl.arguments.key_ranges import Data, key_range, to_bytes
from clientctl.connection.page_reader import key_beyond
from clientctl.keys import Keys
from clientctl.requests import range_request, txn_request
from raftd.shared.etcd.key_ranges import prefix_end
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse, TxnRequest, TxnResponse

__all__ = ["Entry", "Page", "folders"]

FOLDER_ENTRIES: Final = 100
"""Folders and keys per page of `clientctl.folders`."""
FOLDER_KEYS: Final = 200
"""Keys per call when searching for folders."""
FOLDER_DISTANCES: Final = (*range(1, 13), *(12 << doubled for doubled in range(1, 9)))
"""How far ahead to probe for the next folders, in multiples of the distance between the last two."""
FOLDERS_COUNTED: Final = 25
"""Folders per call when counting their keys."""
FOLDER_S: Final = 0.4
"""Time budget for finding a page's entries (more if the first read took longer), and again for counting."""

_END: Final = b"\0"
"""The `range_end` that means "to the end of the key space"."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A key, or a folder (whose name ends with the separator). Names include the prefix."""

    name: bytes
    count: int = 0
    """The number of keys in a folder. 0 for a key, or if counting took too long, as it can at a past
    revision."""
    mod_revision: int = 0
    """The key's mod revision; 0 for a folder."""


@dataclass(frozen=True, slots=True)
class Page:
    """Entries sorted by name. `next` is the start of the next page, or None on the last page."""

    entries: Sequence[Entry]
    next: bytes | None


async def folders(
    client: Keys,
    prefix: Data,
    *,
    separator: Data = "/",
    start: Data = "",
    revision: int = 0,
    timeout: Duration | None = None,
) -> Page:
    """Return the folders and keys directly under a prefix: at most `FOLDER_ENTRIES`, fewer if reads are slow.

    With an empty separator there are no folders. `revision` is as in `Client.get`; `timeout` applies to each
    read. Raises `NotDone`.
    """
    names = to_bytes(prefix), to_bytes(separator), to_bytes(start)
    return await read_page(
        client, *names, FOLDER_ENTRIES, revision=revision, timeout=timeout, now=trio.current_time
    )


class _Reader(Protocol):
    async def execute_txn(self, request: TxnRequest, *, timeout: Duration | None = ...) -> TxnResponse: ...


async def read_page(
    client: _Reader,
    prefix: bytes,
    separator: bytes,
    start: bytes,
    entries_max: int,
    *,
    revision: int = 0,
    timeout: Duration | None = None,
    now: Callable[[], float] = lambda: 0.0,
) -> Page:
    """Like `folders`, for pages of any size. Without a clock in `now`, it needs no event loop, and counts
    all folders however long that takes."""
    search = _Search(prefix, separator, start)
    entries = search.found
    began_at = now()
    deadline = math.inf
    while search.cursor is not None and len(entries) <= entries_max and now() < deadline:
        ranges = search.next_ranges()
        limit = FOLDER_KEYS // len(ranges)
        if len(entries) >= FOLDER_KEYS and all(entry.mod_revision for entry in entries[-FOLDER_KEYS:]):
            # There seems to be no folder to skip, so the rest of a large page is read at once.
            ranges = [(ranges[0][0], search.end)]
            limit = entries_max + 1 - len(entries)
        reads = [range_request(*part, limit=limit, keys_only=True, revision=revision) for part in ranges]
        reply = await client.execute_txn(txn_request((), reads), timeout=timeout)
        for (_, part_end), read in zip(ranges, reply.responses, strict=True):
            if not search.add_reply(part_end, read.response_range):
                break
        if deadline == math.inf and entries:
            # The first read of a page is the most expensive, so allow time to find more than one entry.
            deadline = now() + max(FOLDER_S, now() - began_at)
    cursor = search.cursor if len(entries) <= entries_max else entries[entries_max].name
    del entries[entries_max:]
    await _count_keys(client, entries, revision, timeout, now)
    return Page(entries, cursor)


class _Search:
    """A scan that skips to the end of each folder it finds. `cursor` is where the next read starts, or None
    at the end."""

    def __init__(self, prefix: bytes, separator: bytes, start: bytes) -> None:
        first, self.end = key_range(prefix, None, prefix=True, from_key=False)
        self._prefix = prefix
        self._separator = separator
        self._previous_cursor = b""
        """The value of `cursor` before the last entry was added."""
        self._entries_before_read = 0
        """How many entries were found before the last read."""
        self.found: list[Entry] = []
        self.cursor: bytes | None = start or first

    def next_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return adjacent ranges to read in one call, each of which may start with a new folder.

        The first ones are as wide as the gap between the last entries, and later ones grow. The whole
        remainder is read only if these probes find nothing, because a server counts every key in a requested
        range.
        """
        cursor = self.cursor or self.end
        if len(self.found) == self._entries_before_read:
            return [(cursor, self.end)]
        self._entries_before_read = len(self.found)
        parts: list[tuple[bytes, bytes]] = []
        for distance in FOLDER_DISTANCES:
            part_end = key_beyond(self._previous_cursor, cursor, distance, self.end)
            if part_end != self.end:
                part_end = part_end.rstrip(b"\0")  # stop at a folder's end, not just past it
            parts.append((parts[-1][1] if parts else cursor, part_end))
            if part_end == self.end:
                break
        return parts

    def add_reply(self, part_end: bytes, reply: RangeResponse) -> bool:
        """Add the new entries from the reply to one range. Return False if that range has more keys to
        read."""
        for pair in reply.kvs:
            if self.cursor is None:
                return False
            if pair.key >= self.cursor:  # skips the rest of the last folder
                self._add(pair)
        if self.cursor is None or (reply.more and (part_end == self.end or self.cursor < part_end)):
            return False
        self.cursor = None if part_end == self.end else max(self.cursor, part_end)
        return True

    def _add(self, pair: KeyValue) -> None:
        self._previous_cursor = self.cursor or b""
        index = pair.key.find(self._separator, len(self._prefix)) if self._separator else -1
        if index < 0:
            self.found.append(Entry(pair.key, mod_revision=pair.mod_revision))
            self.cursor = pair.key + b"\0"
        else:
            name = pair.key[: index + len(self._separator)]
            self.found.append(Entry(name))
            beyond = prefix_end(name)
            self.cursor = None if beyond == _END else beyond


async def _count_keys(
    client: _Reader, entries: list[Entry], revision: int, timeout: Duration | None, now: Callable[[], float]
) -> None:
    """Fill in the key count of each folder, until the time budget is spent."""
    indexes = [index for index, entry in enumerate(entries) if not entry.mod_revision]
    deadline = now() + FOLDER_S
    # At a past revision, each count may be slow.
    size = 1 if revision else FOLDERS_COUNTED
    for first in range(0, len(indexes), size):
        if now() > deadline:
            return
        batch = indexes[first : first + size]
        requests = [
            range_request(entries[index].name, prefix=True, count_only=True, revision=revision)
            for index in batch
        ]
        reply = await client.execute_txn(txn_request((), requests), timeout=timeout)
        for index, counted in zip(batch, reply.responses, strict=True):
            entries[index] = replace(entries[index], count=counted.response_range.count)
