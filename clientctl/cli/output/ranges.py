"""Formats a range page by page, producing the same output as etcdctl does for the whole range."""

from binascii import b2a_base64, hexlify
from collections.abc import Callable

from clientctl.cli.output.tables import Table, printable, table
lazy from clientctl.cli.output.fields_format import as_lines, field, header_lines, pair_lines
lazy from clientctl.cli.settings import Settings
lazy from raftd.shared.pb.kv_pb2 import KeyValue
lazy from raftd.shared.pb.rpc_pb2 import RangeResponse, ResponseHeader

Show = Callable[[bytes], bytes]

PAIR_HEADINGS = ("KEY", "VALUE", "CREATE REVISION", "MOD REVISION", "VERSION", "LEASE")
_HEADER_FIELDS = ("cluster_id", "member_id", "revision", "raft_term")


class RangeOutput:
    """Formats pages of keys and values as simple lines. Subclasses implement the other formats.

    If `needs_widths` is true, pass all pages to `measure` before passing the first to `page`.
    """

    needs_widths = False

    def __init__(self, show: Show, *, values_only: bool = False, count_only: bool = False) -> None:
        self._show = show
        self._values_only = values_only
        self._count_only = count_only

    def measure(self, page: RangeResponse) -> None:
        """Update the column widths for this page."""

    def page(self, page: RangeResponse) -> bytes:
        """Format the next page."""
        return simple_range(page, self._show, values_only=self._values_only, count_only=self._count_only)

    def end(self) -> bytes:
        """Return the output that follows the last page."""
        return b""


class _CountTable(RangeOutput):
    def page(self, page: RangeResponse) -> bytes:
        return table(("COUNT",), [[str(page.count)]])


class _Json(RangeOutput):
    """Writes one JSON object for all pages, with the header and count of the first page."""

    def __init__(self, show: Show, hex_leases: bool) -> None:
        super().__init__(show)
        self._hex_leases = hex_leases
        self._has_begun = self._has_pairs = self._has_more = False
        self._count = 0

    def page(self, page: RangeResponse) -> bytes:
        pairs = ",".join([json_pair(pair, self._hex_leases) for pair in page.kvs])
        self._has_more = page.more
        if self._has_begun:
            return f",{pairs}".encode() if pairs else b""
        self._has_begun, self._has_pairs, self._count = True, bool(pairs), page.count
        header = json_header(page.header)
        return (f'{{"header":{header}' + (f',"kvs":[{pairs}' if pairs else "")).encode()

    def end(self) -> bytes:
        more = b',"more":true' if self._has_more else b""
        count = b',"count":%d' % self._count if self._count else b""
        return (b"]" if self._has_pairs else b"") + more + count + b"}\n"


class _Fields(RangeOutput):
    """etcdctl's "fields" format, with the key count at the end."""

    def __init__(self, show: Show) -> None:
        super().__init__(show)
        self._count: int | None = None
        self._has_more = False

    def page(self, page: RangeResponse) -> bytes:
        lines = [pair_lines(pair) for pair in page.kvs]
        self._has_more = page.more
        if self._count is None:
            self._count = page.count
            lines = [*header_lines(page.header), *lines]
        return as_lines(lines)

    def end(self) -> bytes:
        return as_lines([field("More", self._has_more), field("Count", self._count or 0)])


class _Protobuf(RangeOutput):
    """Writes one RangeResponse for all pages, with the header and count of the first page."""

    def __init__(self, show: Show) -> None:
        super().__init__(show)
        self._count: int | None = None
        self._has_more = False

    def page(self, page: RangeResponse) -> bytes:
        self._has_more = page.more
        header = None
        if self._count is None:  # the first page
            header = page.header
            self._count = page.count
        return RangeResponse(header=header, kvs=page.kvs).SerializeToString()

    def end(self) -> bytes:
        return RangeResponse(more=self._has_more, count=self._count or 0).SerializeToString()


class _PairTable(RangeOutput):
    needs_widths = True

    def __init__(self, show: Show) -> None:
        super().__init__(show)
        self._table = Table(PAIR_HEADINGS)
        self._has_head = self._has_rows = False

    def measure(self, page: RangeResponse) -> None:
        self._table.measure(self._rows(page))

    def page(self, page: RangeResponse) -> bytes:
        head = b"" if self._has_head else self._table.head()
        self._has_head = True
        self._has_rows = self._has_rows or len(page.kvs) > 0
        return head + self._table.rows(self._rows(page))

    def end(self) -> bytes:
        return self._table.rule() if self._has_rows else b""

    def _rows(self, page: RangeResponse) -> list[list[str]]:
        return [pair_row(pair, self._show) for pair in page.kvs]


def range_output(settings: Settings, *, values_only: bool, count_only: bool) -> RangeOutput:
    """Return the formatter selected by the global flags."""
    show = show_as(hex=settings.hex)
    match settings.write_out:
        case "json":
            return _Json(show, settings.hex_leases)
        case "fields":
            return _Fields(show)
        case "protobuf":
            return _Protobuf(show)
        case "table":
            return _CountTable(show) if count_only else _PairTable(show)
        case _:
            return RangeOutput(show, values_only=values_only, count_only=count_only)


def show_as(*, hex: bool) -> Show:
    r"""Return the function that writes a key or value: unchanged, or with `hex` as \xNN for each byte."""
    return _as_hex if hex else bytes


def _as_hex(data: bytes) -> bytes:
    return b"\\x" + hexlify(data, b" ").replace(b" ", b"\\x") if data else b""


def simple_pair(pair: KeyValue, show: Show) -> bytes:
    """Format a key and its value on separate lines."""
    return b"%b\n%b\n" % (show(pair.key), show(pair.value))


def simple_range(
    reply: RangeResponse, show: Show, *, values_only: bool = False, count_only: bool = False
) -> bytes:
    """Format the reply to a read: keys and values, or with `count_only` the count."""
    if count_only:
        return b"%d\n" % reply.count
    if values_only:
        return b"".join([show(pair.value) + b"\n" for pair in reply.kvs])
    return b"".join([simple_pair(pair, show) for pair in reply.kvs])


def pair_row(pair: KeyValue, show: Show) -> list[str]:
    """Return the table row for a key-value pair."""
    numbers = (pair.create_revision, pair.mod_revision, pair.version, pair.lease)
    return [printable(show(pair.key)), printable(show(pair.value)), *map(str, numbers)]


def json_header(header: ResponseHeader) -> str:
    """Format a header as Go's JSON encoder does: without unset fields."""
    fields = [f'"{name}":{number}' for name in _HEADER_FIELDS if (number := getattr(header, name))]
    return f"{{{','.join(fields)}}}"


def json_pair(pair: KeyValue, hex_leases: bool = False) -> str:
    """Like `json_header`, with bytes in base64. It is unrolled, because it runs for each key."""
    fields = f',"key":"{b2a_base64(key, newline=False).decode()}"' if (key := pair.key) else ""
    if number := pair.create_revision:
        fields += f',"create_revision":{number}'
    if number := pair.mod_revision:
        fields += f',"mod_revision":{number}'
    if number := pair.version:
        fields += f',"version":{number}'
    if value := pair.value:
        fields += f',"value":"{b2a_base64(value, newline=False).decode()}"'
    if number := pair.lease:
        fields += f',"lease":"{number:x}"' if hex_leases else f',"lease":{number}'
    return f"{{{fields[1:]}}}"
