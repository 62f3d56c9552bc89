"""Executes Range. Limit, filters and sort apply in etcd 3.4's order, which determines `count` and `more`.

Without sort order and filters, the limit applies while reading; otherwise at the very end. `count` is always
the number of keys in the range, before filtering. A sort target without an order means ascending, but the
limit has by then been applied in key order. etcd does the same, and clients can observe it.

Filters and sorting use the metadata in table `keys`; values are read only to be sent or sorted by. The reply
is concatenated from slices of stored rows, without a protobuf object per key.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import nlargest, nsmallest
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

from raftd.kv.mvcc.range_scan import Columns, RangeScan, Row
from raftd.kv.mvcc.store import View
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, in_columns, next_rows
from raftd.kv.schema.version_rows import KeyRow, in_reply, live_revision_keys, varint, without_values
from raftd.shared.bulk import merge_sorted, yield_gil
from raftd.shared.errors import REPLY_TOO_LARGE
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.session.fast_codec import header_only

_Request = rpc_pb2.RangeRequest
_AnyRow = Any
"""A `Row`. Given that type, compiled code would unpack and rebuild each row, which triples a scan's time."""

_MORE: Final = b"\x18\x01"  # field 3, true: `RangeResponse.more`
_COUNT: Final = b"\x20"  # field 4, varint: `RangeResponse.count`

HEAP_SORT_LIMIT: Final = 1000
"""Below this limit, sorting uses a bounded heap instead of holding all rows."""
SIZE_SAMPLE_KEYS: Final = 64
"""The number of keys from which the size of the whole reply is estimated."""
PAGE_KEYS_MAX: Final = 10_000
KEYS_READ_TO_COUNT: Final = 1000
"""A range without a limit is read up to this many keys; only a longer one is counted separately."""
KEYS_READ_FIRST: Final = 16
CHUNK_BYTES: Final = 1 << 20
_CREATE_REVISION: Final = 0
_MOD_REVISION: Final = 1
_VERSION: Final = 3
"""Positions in a `KeyRow`."""
_value_of: Final[Callable[[tuple[bytes, Row]], bytes]] = itemgetter(0)
_row_of: Final[Callable[[tuple[bytes, Row]], Row]] = itemgetter(1)


class LargeReplyExpected(Exception):
    """A reply would probably exceed the size that its caller is prepared for. The request is not at fault."""


def execute_range(
    view: View,
    request: rpc_pb2.RangeRequest,
    bytes_max: float = math.inf,
    expected_bytes_max: float = math.inf,
) -> list[bytes]:
    """Return the serialized reply in chunks, with `header.revision`. `request` has passed `check_range`.

    Raises Status for an unreadable revision. Raises REPLY_TOO_LARGE if the reply exceeds `bytes_max`, and
    `LargeReplyExpected` if its estimate exceeds `expected_bytes_max`.
    """
    revision = view.readable(request.revision)
    if revision == view.revision and _is_get(request):  # this shortcut costs a third of a scan of one key
        get_reply = execute_gets(view, [request.key])
        if len(get_reply[0]) <= min(bytes_max, expected_bytes_max):
            return get_reply
    is_page = 0 < request.limit <= PAGE_KEYS_MAX
    scan = RangeScan(view, request.key, request.range_end, revision, view.counts, is_page=is_page)
    columns: Iterator[Columns] | None = None
    count = None
    if is_by_key(request) and not request.count_only:
        columns = scan.columns()
        rows_max = request.limit + 1 if is_page else KEYS_READ_TO_COUNT
        encoded_keys, key_rows = next_rows(columns, rows_max)
        # Most ranges end within this first read, and need no separate count.
        count = len(encoded_keys) if len(encoded_keys) < rows_max else None
        columns = chain([(encoded_keys, key_rows)], columns)
    if count is None:
        count = scan.count()
    reply = [header_only(view.revision)]
    if not request.count_only:
        keys_left = request.limit if request.limit > 0 else sys.maxsize
        builder = _ReplyBuilder(min(keys_left, count), bytes_max, expected_bytes_max)
        for batch_encoded_keys, batch_key_rows in columns or _in_order(view, scan, request, keys_left):
            sent_rows = batch_key_rows[:keys_left]
            keys_left -= len(sent_rows)
            if request.keys_only:
                builder.add(
                    in_reply(
                        without_values(
                            view.keys_of(batch_encoded_keys[: len(sent_rows)], sent_rows), sent_rows
                        )
                    )
                )
            else:
                builder.read(view, sent_rows)
            if len(sent_rows) < len(batch_key_rows):
                builder.parts.append(_MORE)
                break
        reply += builder.parts
    if count:
        reply.append(_COUNT + varint(count))
    return reply


class _ReplyBuilder:
    """Accumulates the keys of a reply. Methods raise when its size, or its estimate, exceeds the limit."""

    def __init__(self, expected_keys: int, bytes_max: float, expected_bytes_max: float) -> None:
        self._expected_keys = expected_keys
        self._bytes_max, self._expected_bytes_max = bytes_max, expected_bytes_max
        self._key_count = self._size_bytes = 0
        self._keys_at_once = KEYS_READ_FIRST
        self.parts: list[bytes] = []

    def read(self, view: View, key_rows: Sequence[KeyRow]) -> None:
        """Add the versions that these rows refer to. Each chunk is built by one call that holds the GIL, so
        chunks are kept to about `CHUNK_BYTES`."""
        begin = 0
        while begin < len(key_rows):
            end = begin + self._keys_at_once
            self.add(view.in_reply(key_rows[begin:end]))
            begin = end
            bytes_per_key = self._size_bytes // self._key_count
            self._keys_at_once = max(1, min(ROWS_IN_COLUMNS, CHUNK_BYTES // bytes_per_key))

    def add(self, key_values: Sequence[bytes]) -> None:
        if not key_values:
            return
        yield_gil()  # unflushed and cached rows are read without a call that releases the GIL
        self.parts.append(b"".join(key_values))
        self._key_count += len(key_values)
        self._size_bytes += len(self.parts[-1])
        estimated_keys = self._expected_keys if self._key_count >= SIZE_SAMPLE_KEYS else self._key_count
        expected_bytes = self._size_bytes * estimated_keys / self._key_count
        if self._size_bytes > self._bytes_max:
            raise REPLY_TOO_LARGE.status()
        if expected_bytes > self._expected_bytes_max:
            raise LargeReplyExpected


def is_short_range_request(request: rpc_pb2.RangeRequest) -> bool:
    """Return True if `execute_short_range` can answer the request. That function has neither past revisions
    nor all the values to sort by."""
    return not request.revision and request.sort_target != _Request.VALUE


def execute_short_range(
    request: rpc_pb2.RangeRequest,
    revision: int,
    key_rows: Mapping[bytes, KeyRow],
    key_value: Callable[[bytes], bytes],
) -> list[bytes]:
    """Return what `execute_range` would if the range had these keys. `key_value` returns a key's serialized
    KeyValue."""
    reply = [header_only(revision)]
    if not request.count_only:
        limit = request.limit if request.limit > 0 else sys.maxsize
        by_key = sorted(key_rows.items(), reverse=_is_backwards(request))
        rows = list(_sorted_by_metadata(_rows_to_sort(iter(by_key), request, limit), request, limit))
        keys = [key for key, _ in rows[:limit]]
        if request.keys_only:
            reply += in_reply(without_values(keys, [key_rows[key] for key in keys]))
        else:
            reply += in_reply([key_value(key) for key in keys])
        if len(rows) > limit:
            reply.append(_MORE)
    if key_rows:
        reply.append(_COUNT + varint(len(key_rows)))
    return reply


def execute_gets(view: View, keys: Sequence[bytes]) -> list[bytes]:
    """Return the serialized reply to a get of each key, as `execute_range` would."""
    header = header_only(view.revision)
    return [
        header + key_value + _COUNT + b"\x01" if key_value else header for key_value in view.get_all(keys)
    ]


def _is_get(request: rpc_pb2.RangeRequest) -> bool:
    """Return True if the request wants one key with its value. A limit or an order then changes nothing."""
    return not (request.range_end or request.count_only or request.keys_only or has_filter(request))


def is_by_key(request: rpc_pb2.RangeRequest) -> bool:
    """Return True if the request has no filter and wants ascending key order."""
    is_ascending = request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND
    return is_ascending and not has_filter(request)


def values_read(request: rpc_pb2.RangeRequest) -> float:
    """Return the most values that a range in a transaction is charged for. The range is always charged for
    all its keys."""
    if request.count_only:
        return 0
    if request.limit <= 0 or has_filter(request) or request.sort_order != _Request.NONE:
        return math.inf
    return request.limit + 1  # one more, to determine `more`


def _in_order(view: View, scan: RangeScan, request: rpc_pb2.RangeRequest, limit: int) -> Iterator[Columns]:
    """Yield the versions that pass the filters, in the reply's order. There may be more than `limit`."""
    target, order = request.sort_target, request.sort_order
    if (
        target == _Request.MOD
        and order != _Request.NONE
        and limit < HEAP_SORT_LIMIT
        and not has_filter(request)
    ):
        first_rows = scan.by_revision(limit + 1, newest_first=order == _Request.DESCEND)
        if first_rows is not None:
            return in_columns(iter(first_rows))
    rows = _rows_to_sort(scan.rows(backwards=_is_backwards(request)), request, limit)
    if target == _Request.VALUE:
        return in_columns(map(_row_of, _sorted(_with_values(view, rows), _value_of, order, limit)))
    return in_columns(_sorted_by_metadata(rows, request, limit))


def _is_backwards(request: rpc_pb2.RangeRequest) -> bool:
    return request.sort_target == _Request.KEY and request.sort_order == _Request.DESCEND


def _rows_to_sort(rows: Iterator[Row], request: rpc_pb2.RangeRequest, limit: int) -> Iterator[Row]:
    """Return the rows that go into the sort."""
    if has_filter(request):
        return _filtered(rows, request)
    return islice(rows, min(limit, sys.maxsize - 1) + 1) if request.sort_order == _Request.NONE else rows


def _sorted_by_metadata(rows: Iterator[Row], request: rpc_pb2.RangeRequest, limit: int) -> Iterator[Row]:
    if request.sort_target == _Request.KEY:
        return rows
    sort_key = _SORT_KEYS.get(request.sort_target, _SORT_KEYS[_Request.MOD])
    return _sorted(rows, sort_key, request.sort_order, limit)


def _sorted(rows: Iterator[Any], sort_key: Callable[[Any], Any], order: int, limit: int) -> Iterator[Any]:
    """Sort enough rows for `limit` and `more`. Ties stay in key order, in both directions."""
    if limit < HEAP_SORT_LIMIT:
        if order == _Request.DESCEND:
            return iter(nlargest(limit + 1, rows, sort_key))
        return iter(nsmallest(limit + 1, rows, sort_key))
    return merge_sorted(rows, sort_key, reverse=order == _Request.DESCEND)


def _with_values(view: View, rows: Iterator[Row]) -> Iterator[tuple[bytes, Row]]:
    for encoded_keys, key_rows in in_columns(rows):
        key_values = map(kv_pb2.KeyValue.FromString, view.versions(live_revision_keys(key_rows)))
        yield from zip(
            [key_value.value for key_value in key_values],
            zip(encoded_keys, key_rows, strict=True),
            strict=True,
        )


def _by_field(position: int) -> Callable[[_AnyRow], int]:
    return lambda row: row[1][position]


_SORT_KEYS: Final = {
    _Request.CREATE: _by_field(_CREATE_REVISION),
    _Request.MOD: _by_field(_MOD_REVISION),
    _Request.VERSION: _by_field(_VERSION),
}


def has_filter(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _filtered(rows: Iterator[_AnyRow], request: rpc_pb2.RangeRequest) -> Iterator[_AnyRow]:
    """Apply the request's filters. As in etcd, 0 means no bound, but a negative bound does filter."""
    # Read the bounds once: reading a field of a message costs more than the comparisons, and a lock filters
    # its whole queue of waiters.
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision
    min_create, max_create = request.min_create_revision, request.max_create_revision
    for row in rows:
        create_revision: int = row[1][_CREATE_REVISION]
        mod_revision: int = row[1][_MOD_REVISION]
        passes_mod_filter = min_mod <= mod_revision <= (max_mod or mod_revision)
        if passes_mod_filter and min_create <= create_revision <= (max_create or create_revision):
            yield row
