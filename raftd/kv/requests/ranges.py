"""Range: etcd 3.4's order of limit, filters and sort, which decides what `count` and `more` say.

Without sort order and filters the limit is applied while reading, otherwise at the very end. `count` is
always the number of keys in the range, before any filter. A sort target without an order means ascending,
but then the limit has been applied in the order of the keys already: so does etcd, and clients see it.

Filters and sort orders use the numbers in table `keys`; values are read only of what is sent, or to sort by
them. A reply is put together from parts of stored rows, and no key becomes an object.
"""

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from heapq import nlargest, nsmallest
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

from raftd.kv.mvcc.range_scan import Columns, RangeScan, Row
from raftd.kv.mvcc.store import View
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, in_columns, next_rows
from raftd.kv.schema.version_rows import Live, in_reply, places_in, varint, without_values
from raftd.shared.errors import REPLY_TOO_LARGE, Status
from raftd.shared.pb import kv_pb2, rpc_pb2
from raftd.shared.session_stream.fast_codec import header_only

_Request = rpc_pb2.RangeRequest

_MORE: Final = b"\x18\x01"  # field 3, true: `RangeResponse.more`
_COUNT: Final = b"\x20"  # field 4, varint: `RangeResponse.count`

ROWS_SORTED_AT_ONCE: Final = 1000
"""Up to this limit, rows are sorted without keeping all of them."""
KEYS_TO_JUDGE_BY: Final = 64
"""So many keys let expect how large a reply will be."""
KEYS_OF_A_PAGE: Final = 10_000
KEYS_READ_TO_COUNT: Final = 1000
"""A range without a limit that has fewer keys need not be counted."""
KEYS_READ_FIRST: Final = 16
PART_BYTES: Final = 1 << 20
_value_of: Final[Callable[[tuple[bytes, Row]], bytes]] = itemgetter(0)


def execute_range(
    view: View,
    request: rpc_pb2.RangeRequest,
    bytes_max: float = math.inf,
    expected_bytes_max: float = math.inf,
    keys_max: float = math.inf,
) -> list[bytes]:
    """Return the serialized response in parts, with `header.revision`. `request` has passed `check_range`.
    Raises Status for the revision, and REPLY_TOO_LARGE if there are more than `bytes_max` to send, if the
    first keys let expect more than `expected_bytes_max`, or if the range has more than `keys_max`."""
    is_page = 0 < request.limit <= KEYS_OF_A_PAGE
    revision = view.readable(request.revision)
    selection = RangeScan(view, request.key, request.range_end, revision, view.counts, is_page=is_page)
    columns: Iterator[Columns] | None = None
    count = None
    if is_by_key(request) and not request.count_only:
        columns = selection.columns()
        most = request.limit + 1 if is_page else KEYS_READ_TO_COUNT
        physicals, lives = next_rows(columns, most)
        if len(physicals) > keys_max:
            raise Status(*REPLY_TOO_LARGE)
        # Most ranges end here: then nobody has to count their keys.
        count = len(physicals) if len(physicals) < most else None
        columns = chain([(physicals, lives)], columns)
    if count is None:
        count = selection.count()
    if count > keys_max:
        raise Status(*REPLY_TOO_LARGE)
    reply = [header_only(view.revision)]
    if not request.count_only:
        left = request.limit if request.limit > 0 else sys.maxsize
        found = _Found(min(left, count), bytes_max, expected_bytes_max)
        for some_physicals, some_lives in columns or _in_order(view, selection, request, left):
            sent = some_lives[:left]
            left -= len(sent)
            if request.keys_only:
                found.add(in_reply(without_values(view.keys_of(some_physicals[: len(sent)], sent), sent)))
            else:
                found.read(view, sent)
            if len(sent) < len(some_lives):
                found.parts.append(_MORE)
                break
        reply += found.parts
    if count:
        reply.append(_COUNT + varint(count))
    return reply


class _Found:
    """The keys of a response. The methods raise Status when they are, or will be, too many bytes."""

    def __init__(self, expected_keys: int, bytes_max: float, expected_bytes_max: float) -> None:
        self._expected_keys = expected_keys
        self._bytes_max, self._expected_bytes_max = bytes_max, expected_bytes_max
        self._keys = self._size_bytes = 0
        self._keys_at_once = KEYS_READ_FIRST
        self.parts: list[bytes] = []

    def read(self, view: View, lives: Sequence[Live]) -> None:
        """Add the versions that these rows name: as many at a time as make a part of some size, because each
        part is put together in one call, which holds up other threads."""
        begin = 0
        while begin < len(lives):
            end = begin + self._keys_at_once
            self.add(view.in_reply(lives[begin:end]))
            begin = end
            each_bytes = self._size_bytes // self._keys
            self._keys_at_once = max(1, min(ROWS_IN_COLUMNS, PART_BYTES // each_bytes))

    def add(self, key_values: Sequence[bytes]) -> None:
        if not key_values:
            return
        self.parts.append(b"".join(key_values))
        self._keys += len(key_values)
        self._size_bytes += len(self.parts[-1])
        keys = self._expected_keys if self._keys >= KEYS_TO_JUDGE_BY else self._keys
        expected_bytes = self._size_bytes * keys / self._keys
        if self._size_bytes > self._bytes_max or expected_bytes > self._expected_bytes_max:
            raise Status(*REPLY_TOO_LARGE)


def execute_gets(view: View, keys: Sequence[bytes]) -> list[bytes]:
    """Return the serialized response for each key alone, as `execute_range` would answer it."""
    header = header_only(view.revision)
    return [
        header + key_value + _COUNT + b"\x01" if key_value else header for key_value in view.get_all(keys)
    ]


def is_by_key(request: rpc_pb2.RangeRequest) -> bool:
    """True if the reply has all keys of the range, up to the limit, in their order."""
    is_ascending = request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND
    return is_ascending and not _has_filter(request)


def values_read(request: rpc_pb2.RangeRequest) -> float:
    """Return of how many keys, at most, a transaction is charged the values; it is charged all keys of the
    range."""
    if request.count_only:
        return 0
    if request.limit <= 0 or _has_filter(request) or request.sort_order != _Request.NONE:
        return math.inf
    return request.limit + 1  # one more, to know of `more`


def _in_order(
    view: View, selection: RangeScan, request: rpc_pb2.RangeRequest, limit: int
) -> Iterator[Columns]:
    """Yield the versions that pass the filters, in the order of the reply. There may be more than `limit`."""
    target, order = request.sort_target, request.sort_order
    rows = selection.rows(backwards=target == _Request.KEY and order == _Request.DESCEND)
    if _has_filter(request):
        rows = filter(partial(_passes, request=request), rows)
    elif order == _Request.NONE:
        rows = islice(rows, min(limit, sys.maxsize - 1) + 1)
    elif target == _Request.MOD and limit < ROWS_SORTED_AT_ONCE:
        few = selection.by_revision(limit + 1, newest_first=order == _Request.DESCEND)
        if few is not None:
            return in_columns(iter(few))
    if target == _Request.VALUE:
        rows = iter([row for _, row in _sorted(_with_values(view, rows), _value_of, order, limit)])
    elif target != _Request.KEY:
        rows = iter(_sorted(rows, partial(_number, target), order, limit))
    return in_columns(rows)


def _sorted(rows: Iterator[Any], by: Callable[[Any], Any], order: int, limit: int) -> list[Any]:
    """Sort rows, as many as are needed for `limit` and `more`; equal ones stay in the order of their keys,
    whether ascending or descending."""
    if limit < ROWS_SORTED_AT_ONCE:
        return (nlargest if order == _Request.DESCEND else nsmallest)(limit + 1, rows, by)
    return sorted(rows, key=by, reverse=order == _Request.DESCEND)


def _with_values(view: View, rows: Iterator[Row]) -> Iterator[tuple[bytes, Row]]:
    for physicals, lives in in_columns(rows):
        key_values = map(kv_pb2.KeyValue.FromString, view.versions(places_in(lives)))
        yield from zip([it.value for it in key_values], zip(physicals, lives, strict=True), strict=True)


def _number(target: int, row: Row) -> int:
    """Return what a row is sorted by."""
    _, (create_revision, mod_revision, _, version, _) = row
    if target == _Request.VERSION:
        return version
    return create_revision if target == _Request.CREATE else mod_revision


def _has_filter(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes(row: Row, request: rpc_pb2.RangeRequest) -> bool:
    """Apply the request's filters. A bound of 0 is none, as in etcd, where a negative one does filter."""
    _, (create_revision, mod_revision, _, _, _) = row
    return not (
        (request.max_mod_revision and mod_revision > request.max_mod_revision)
        or (request.min_mod_revision and mod_revision < request.min_mod_revision)
        or (request.max_create_revision and create_revision > request.max_create_revision)
        or (request.min_create_revision and create_revision < request.min_create_revision)
    )
