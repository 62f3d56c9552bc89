"""Encodes etcd keys of any length as LMDB keys of at most 511 bytes, preserving their order.

A key is escaped (0x00 becomes 0x00 0xFF), so that a terminator (0x00 and a byte below 0xFF) sorts before
every continuation, and no *encoded key* is a prefix of another. A *long key*, one that exceeds a chunk,
becomes a path in a trie: each full chunk is a *link* to a node of the next level, which has an 8-byte id.

    encoded key = trie node id (8 bytes, 0 = root) + chunk + END               the key ends here
                   trie node id                     + chunk + LINK -> child id  longer keys continue there

Table `keys` has one row per live key under its encoded key; `history` has rows under the encoded key plus a
revision key (`raftd.kv.mvcc.store`). Both tables also hold every link, at the position where the longer keys
sort, and a walk descends into the link's child node. Table `links` holds only the links, so that counts can
exclude them. A link's value is an id as bytes; all other values in `keys` and `history` are tuples.
Compactions remove unused links (`raftd.kv.mvcc.pruning`).
"""

import heapq
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import MAX_KEY_BYTES, Reader, Transaction, in_columns

KEYS: Final = "keys"
HISTORY: Final = "history"
LINKS: Final = "links"

LINKS_COUNTED_MAX: Final = 1000
"""The most trie nodes that `count` visits."""
REVISION_BYTES: Final = 16
_ID_BYTES: Final = 8
_ROOT: Final = bytes(_ID_BYTES)
_END: Final = b"\x00\x01"
_LINK: Final = b"\x00\x02"
_escaped: Final[Callable[[bytes], bytes]] = itemgetter(slice(_ID_BYTES, -len(_END)))
_node_of: Final[Callable[[bytes], bytes]] = itemgetter(slice(0, _ID_BYTES))

_Scan = Callable[[bytes, bytes], Iterator[Any]]

CHUNK_BYTES: Final = MAX_KEY_BYTES - _ID_BYTES - len(_END) - REVISION_BYTES - 1
"""A chunk is the shortest run of whole escaped bytes that is at least this long; it is at most one byte
longer."""


def _chunks(key: bytes) -> list[bytes]:
    """Return the chunks of the escaped key. Each cut depends only on the bytes before it."""
    escaped = key.replace(b"\x00", b"\x00\xff")
    if len(escaped) <= CHUNK_BYTES:
        return [escaped]
    chunks = []
    begin = 0
    while len(escaped) - begin > CHUNK_BYTES:
        cut = begin + CHUNK_BYTES
        if escaped[cut - 1] == 0:  # do not cut an escape sequence in two
            cut += 1
        chunks.append(escaped[begin:cut])
        begin = cut
    if begin < len(escaped):
        chunks.append(escaped[begin:])
    return chunks


def find(reader: Reader, key: bytes) -> bytes | None:
    """Return the encoded key of `key`; None if its path in the trie does not exist, in which case the key has
    no versions."""
    escaped = key.replace(b"\x00", b"\x00\xff")
    if len(escaped) <= CHUNK_BYTES:
        return _ROOT + escaped + _END
    *link_chunks, last_chunk = _chunks(key)
    node = _ROOT
    for chunk in link_chunks:
        child = reader.get(KEYS, node + chunk + _LINK)
        if child is None:
            return None
        node = child
    return node + last_chunk + _END


def path_of(reader: Reader, key: bytes) -> dict[bytes, bytes]:
    """Return the links that lead to `key`, each with its child node. They must exist."""
    path: dict[bytes, bytes] = {}
    node = _ROOT
    for chunk in _chunks(key)[:-1]:
        link = node + chunk + _LINK
        node = path[link] = reader.get(LINKS, link)
    return path


def is_empty(reader: Reader, node: bytes) -> bool:
    """Return True if a trie node has no live key, anchor or link."""
    low, high = _node_bounds(node, 0, None, None)
    return all(next(reader.scan(table, low, high), None) is None for table in (KEYS, HISTORY))


def row_before(bound: bytes) -> bytes:
    """If a bound in table `history` begins with the encoded key of a short key, return that encoded key.
    Otherwise return the bound itself."""
    end = bound.find(_END, _ID_BYTES)  # escaping keeps this sequence out of keys
    return bound if end < 0 else bound[: end + len(_END)]


def encode_keys(transaction: Transaction, keys: Sequence[bytes], state: State) -> list[bytes]:
    """Return `encode_key` of each key."""
    if b"\x00" in b"".join(keys) or max(map(len, keys)) > CHUNK_BYTES:
        return [encode_key(transaction, key, state) for key in keys]
    return [_ROOT + key + _END for key in keys]


def encode_key(transaction: Transaction, key: bytes, state: State) -> bytes:
    """Return the encoded key of `key`, creating its path in the trie if necessary."""
    *link_chunks, last_chunk = _chunks(key)
    node = _ROOT
    for chunk in link_chunks:
        link = node + chunk + _LINK
        child = transaction.get(KEYS, link)
        if child is None:
            child = state.next_node_id.to_bytes(_ID_BYTES, "big")
            state.next_node_id += 1
            transaction.insert(KEYS, link, child)
            transaction.insert(HISTORY, link, child)
            transaction.insert(LINKS, link, child)
        node = child
    return node + last_chunk + _END


class _Level:
    """The rows of one trie node that a walk has yet to visit. A bound of None is unbounded."""

    __slots__ = ("_depth", "_end", "_node", "_scan", "_start", "rows")

    def __init__(
        self, scan: _Scan, node: bytes, depth: int, start: list[bytes] | None, end: list[bytes] | None
    ) -> None:
        self._scan = scan
        self._node = node
        self._depth = depth
        self._start = start
        self._end = end
        self.rows = scan(*_node_bounds(node, depth, start, end))

    def child(self, link: bytes, node: bytes) -> _Level:
        start = _bound_in_child(self._node, self._depth, self._start, link)
        end = _bound_in_child(self._node, self._depth, self._end, link)
        return _Level(self._scan, node, self._depth + 1, start, end)


def _bound_in_child(node: bytes, depth: int, bound: list[bytes] | None, link: bytes) -> list[bytes] | None:
    """Return a walk's bound within the node that this link leads to."""
    if bound is None or depth + 1 >= len(bound):
        return None
    return bound if link == node + bound[depth] + _LINK else None


def _node_bounds(
    node: bytes, depth: int, start: list[bytes] | None, end: list[bytes] | None
) -> tuple[bytes, bytes]:
    """Return the half-open range of row keys that a walk visits in one trie node."""
    low = node
    if start is not None:
        low = node + start[depth] + (_LINK if depth + 1 < len(start) else b"")
    if end is None:
        return low, (int.from_bytes(node, "big") + 1).to_bytes(_ID_BYTES, "big")
    return low, node + end[depth] + (_LINK + b"\x00" if depth + 1 < len(end) else b"")


def count(reader: Reader, start: bytes, end: bytes | None, has_links: bool) -> int | None:
    """Return the number of live keys with start ≤ key < end (None: unbounded). Return None if there are so
    many links that a walk is as fast."""
    if end is not None and end <= start:
        return 0
    if not has_links:
        return reader.count_between(KEYS, *bounds(start, end))
    row_count = link_count = 0
    nodes: list[tuple[bytes, int, list[bytes] | None, list[bytes] | None]]
    nodes = [(_ROOT, 0, _chunks(start), None if end is None else _chunks(end))]
    while nodes:
        node, depth, low, high = nodes.pop()
        row_bounds = _node_bounds(node, depth, low, high)
        row_count += reader.count_between(KEYS, *row_bounds)
        for link, child in reader.scan(LINKS, *row_bounds):
            link_count += 1
            if link_count > LINKS_COUNTED_MAX:
                return None
            nodes.append(
                (
                    child,
                    depth + 1,
                    _bound_in_child(node, depth, low, link),
                    _bound_in_child(node, depth, high, link),
                )
            )
    return row_count - link_count


def columns(
    reader: Reader, start: bytes, end: bytes | None, has_links: bool
) -> Iterator[tuple[Sequence[bytes], Sequence[Any]]]:
    """Yield the same rows as `walk` does for table `keys`, but in batches. If `has_links` is set, a batch
    that contains a trie link is expanded row by row."""
    if end is not None and end <= start:
        return
    for encoded_keys, values in reader.scan_columns(KEYS, *bounds(start, end)):
        if has_links and bytes in set(map(type, values)):
            level = _root_level(partial(reader.scan, KEYS), start, end)
            level.rows = zip(encoded_keys, values, strict=True)
            yield from in_columns(_rows_below(level))
        else:
            yield encoded_keys, values


def walk_back(reader: Reader, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, Any]]:
    """Like `walk` over table `keys`, in descending order. The range must have no links."""
    if end is not None and end <= start:
        return iter(())
    return reader.scan(KEYS, *bounds(start, end), reverse=True)


def bounds(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the half-open range of row keys in the root node for start ≤ key < end (None: unbounded)."""
    return _node_bounds(_ROOT, 0, _chunks(start), None if end is None else _chunks(end))


def are_short(encoded_keys: Sequence[bytes]) -> bool:
    """Return True if all these encoded keys are in the root node of the trie."""
    return set(map(_node_of, encoded_keys)) <= {_ROOT}


def short_keys(encoded_keys: Sequence[bytes]) -> Sequence[bytes]:
    """Decode the encoded keys of short keys."""
    keys = list(map(_escaped, encoded_keys))
    return [key.replace(b"\x00\xff", b"\x00") for key in keys] if b"\x00" in b"".join(keys) else keys


def short_key(encoded_key: bytes) -> bytes | None:
    """Decode an encoded key; None for a long key, whose beginning is in its links."""
    if not encoded_key.startswith(_ROOT):
        return None
    return _escaped(encoded_key).replace(b"\x00\xff", b"\x00")


def walk(reader: Reader, table: str, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, Any]]:
    """Yield (row key, value) for all keys with start ≤ key < end (None: unbounded), in key order."""
    return _walk(partial(reader.scan, table), start, end)


def walk_both(reader: Reader, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, Any, str]]:
    """Yield (row key, value, table) from `keys` and `history` merged in key order; a key's row in `keys`
    comes first."""

    def scan(low: bytes, high: bytes) -> Iterator[tuple[bytes, Any, str]]:
        keys = _with_table(KEYS, reader.scan(KEYS, low, high))
        history = _with_table(HISTORY, reader.scan(HISTORY, low, high))
        return heapq.merge(keys, history, key=itemgetter(0))

    return _walk(scan, start, end)


def _with_table(table: str, rows: Iterator[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any, str]]:
    """Tag rows with their table, skipping the links of `history`, which `keys` also has."""
    for row, value in rows:
        if table != HISTORY or type(value) is not bytes:
            yield row, value, table


def _walk(scan: _Scan, start: bytes, end: bytes | None) -> Iterator[Any]:
    """Yield the rows that `scan` finds for a key range, following links. A row is a tuple that starts with
    row key and value."""
    if end is not None and end <= start:
        return
    yield from _rows_below(_root_level(scan, start, end))


def _root_level(scan: _Scan, start: bytes, end: bytes | None) -> _Level:
    return _Level(scan, _ROOT, 0, _chunks(start), None if end is None else _chunks(end))


def _rows_below(top: _Level) -> Iterator[Any]:
    """Yield the rows of a level, replacing each link by the rows that it leads to."""
    levels = [top]
    while levels:
        level = levels[-1]
        for row in level.rows:
            if type(row[1]) is bytes:
                levels.append(level.child(row[0], row[1]))
                break
            yield row
        else:
            levels.pop()
