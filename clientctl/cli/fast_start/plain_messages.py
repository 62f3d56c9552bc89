"""The messages of a range request as plain objects, with etcd's field names.

Importing the generated protobuf classes takes longer than the read itself.
"""

from typing import Any, NamedTuple

from raftd.shared.encoding.protobuf_wire import encoded, fields_of


class PlainRangeRequest(NamedTuple):
    """A RangeRequest, with its fields in field-number order."""

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: int = 0
    sort_target: int = 0
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False

    def serialized(self) -> bytes:
        return encoded(enumerate(self, 1))


class PlainHeader(NamedTuple):
    """A ResponseHeader, with its fields in field-number order."""

    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    raft_term: int = 0


class PlainPair(NamedTuple):
    """A KeyValue, with its fields in field-number order."""

    key: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


class PlainRange:
    """A RangeResponse, parsed from its serialized form. Raises ValueError."""

    def __init__(self, message: bytes) -> None:
        self.kvs: list[PlainPair] = []
        self.more = False
        self.count = 0
        header = b""
        for number, value in fields_of(message):
            match number, value:
                case 1, bytes():
                    # protobuf merges repeated occurrences of an embedded message.
                    header += value
                case 2, bytes():
                    self.kvs.append(PlainPair(**_by_name(PlainPair._fields, value)))
                case 3, int():
                    self.more = bool(value)
                case 4, int():
                    self.count = value
        self.header = PlainHeader(**_by_name(PlainHeader._fields, header))


def _by_name(names: tuple[str, ...], message: bytes) -> dict[str, Any]:
    """Return a message's fields by name, ignoring unknown fields from later releases."""
    return {names[number - 1]: value for number, value in fields_of(message) if number <= len(names)}
