"""Formats replies as etcdctl does: as simple lines, JSON or tables. Simple output writes keys and values as
raw bytes."""

import base64
from collections.abc import Collection, Iterable, MutableSequence, Sequence
from typing import Any
lazy import json

from google.protobuf.message import Message

from clientctl.cli.output.ranges import PAIR_HEADINGS as PAIR_HEADINGS
from clientctl.cli.output.ranges import Show
from clientctl.cli.output.ranges import pair_row as pair_row
from clientctl.cli.output.ranges import show_as as show_as
from clientctl.cli.output.ranges import simple_pair as simple_pair
from clientctl.cli.output.ranges import simple_range as simple_range
from clientctl.cli.output.tables import table as table
from raftd.shared.pb.rpc_pb2 import (
    DeleteRangeResponse,
    MemberListResponse,
    PutResponse,
    ResponseOp,
    StatusResponse,
    TxnResponse,
)
from raftd.shared.settings.units import format_size

# Simple


def simple_put(reply: PutResponse, show: Show) -> bytes:
    """Format the reply to a put: `OK`, and the previous key and value if the reply has them."""
    previous = simple_pair(reply.prev_kv, show) if reply.HasField("prev_kv") else b""
    return b"OK\n" + previous


def simple_delete(reply: DeleteRangeResponse, show: Show) -> bytes:
    """Format the reply to a delete: the count, and the deleted keys and values if the reply has them."""
    return b"%d\n" % reply.deleted + b"".join(simple_pair(pair, show) for pair in reply.prev_kvs)


def simple_txn(reply: TxnResponse, show: Show) -> bytes:
    """Format the reply to a transaction: SUCCESS or FAILURE, then each response after an empty line."""
    verdict = b"SUCCESS\n" if reply.succeeded else b"FAILURE\n"
    return verdict + b"".join(b"\n" + _simple_response(response, show) for response in reply.responses)


def _simple_response(response: ResponseOp, show: Show) -> bytes:
    match response.WhichOneof("response"):
        case "response_put":
            return simple_put(response.response_put, show)
        case "response_range":
            return simple_range(response.response_range, show)
        case "response_delete_range":
            return simple_delete(response.response_delete_range, show)
        case "response_txn":
            return simple_txn(response.response_txn, show)
        case _:
            return b""


def simple_lines(rows: Iterable[Sequence[str]]) -> bytes:
    """Format rows as lines with commas between the fields."""
    return b"".join(", ".join(row).encode("utf-8", "surrogateescape") + b"\n" for row in rows)


def duration(seconds: float) -> str:
    """Format a time as Go does, to the microsecond: `1.215ms`, `5.000642s`."""
    if seconds < 1e-3:
        return f"{seconds * 1e6:.3f}".rstrip("0").rstrip(".") + "µs"
    if seconds < 1:
        return f"{seconds * 1e3:.3f}".rstrip("0").rstrip(".") + "ms"
    return f"{seconds:.6f}".rstrip("0").rstrip(".") + "s"


# JSON


def json_line(value: Any) -> bytes:
    """Format a value as one line of JSON, without spaces, as etcdctl does."""
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode("utf-8", "replace") + b"\n"


def json_value(value: Any) -> Any:
    """Convert a message or field as Go's JSON encoder does: without unset fields, and with bytes in
    base64."""
    if isinstance(value, Message):
        if isinstance(value, ResponseOp):
            return {"Response": _json_response(value)}
        return {field.name: _json_field(content) for field, content in value.ListFields()}
    if isinstance(value, bytes):
        return base64.b64encode(value).decode("ascii")
    return value


def member_json(reply: Message, *, hex: bool) -> Any:
    """Convert a membership reply. With `hex`, ids are hexadecimal, as in `member list`."""
    return with_hex_ids(json_value(reply), ("cluster_id", "member_id", "ID")) if hex else json_value(reply)


def with_hex_ids(value: Any, names: Collection[str]) -> Any:
    """Return a JSON value in which the members with these names are hexadecimal strings, at any depth."""
    if isinstance(value, list):
        return [with_hex_ids(item, names) for item in value]
    if not isinstance(value, dict):
        return value
    return {name: f"{item:x}" if name in names else with_hex_ids(item, names) for name, item in value.items()}


def _json_field(content: Any) -> Any:
    # Old and new versions of protobuf have no common way to ask a descriptor whether its field is repeated.
    is_repeated = isinstance(content, MutableSequence)
    return [json_value(item) for item in content] if is_repeated else json_value(content)


def _json_response(response: ResponseOp) -> dict[str, Any]:
    name = response.WhichOneof("response")
    if name is None:
        return {}
    # Go's name for the oneof case: response_delete_range becomes ResponseDeleteRange.
    return {"".join(part.capitalize() for part in name.split("_")): json_value(getattr(response, name))}


# Tables

STATUS_HEADINGS = (
    "ENDPOINT",
    "ID",
    "VERSION",
    "DB SIZE",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
)
MEMBER_HEADINGS = ("ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER")


def status_row(endpoint: str, status: StatusResponse) -> list[str]:
    """Return the row of one endpoint's status, for lines and tables."""
    return [
        endpoint,
        f"{status.header.member_id:x}",
        status.version,
        format_size(status.dbSize),
        _boolean(status.header.member_id == status.leader),
        _boolean(status.isLearner),
        str(status.raftTerm),
        str(status.raftIndex),
        str(status.raftAppliedIndex),
        ", ".join(status.errors),
    ]


def member_rows(reply: MemberListResponse) -> list[list[str]]:
    """Return a row for each member, for lines and tables."""
    return [
        [
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            _boolean(member.isLearner),
        ]
        for member in reply.members
    ]


def _boolean(value: bool) -> str:
    return "true" if value else "false"
