"""Writes log events to systemd's journal using its native protocol, so that `journalctl` can filter by field.

An entry holds the whole event as one JSON line (MESSAGE), its level (PRIORITY), and each value as a separate
field: `role=leader` becomes RAFTD_ROLE=leader, and the event name RAFTD_EVENT. Used only by
`raftd.serving.process.logs`. See systemd's "Native Journal Protocol".
"""

import os
import re
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final, TextIO

import structlog

SOCKET: Final = "/run/systemd/journal/socket"
PRIORITIES: Final = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
_PREFIX: Final = "RAFTD_"
_NAME_CHARACTERS_MAX: Final = 64
_NOT_IN_NAMES: Final = re.compile("[^A-Z0-9_]")


def writes_to_journal(stream: TextIO, environ: Mapping[str, str]) -> bool:
    """True if this stream is connected to the journal, whose device and inode systemd passes in
    JOURNAL_STREAM."""
    try:
        found = os.fstat(stream.fileno())
    except OSError, ValueError:  # a stream without a file
        return False
    return environ.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


class JournalLogger:
    """A structlog logger for the output of `entry`. If the journal's socket is full or an entry is too large
    for a datagram, it passes the message to `write_line`, for stderr, which the journal also reads."""

    def __init__(self, write_line: Callable[[str], None], path: str = SOCKET) -> None:
        self._write_line = write_line
        self._path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def msg(self, fields: Mapping[str, str]) -> None:
        try:
            self._socket.sendto(datagram(fields), self._path)
        except OSError:
            self._write_line(fields["MESSAGE"])

    def close(self) -> None:
        self._socket.close()

    debug = info = warning = error = critical = msg


def entry(
    _logger: Any, _method: str, event: Mapping[str, Any]
) -> tuple[tuple[dict[str, str]], dict[str, Any]]:
    """Turn an event into the fields of a journal entry; structlog's last processor."""
    line = structlog.processors.JSONRenderer()(None, "", dict(event))
    fields = {
        f"{_PREFIX}{_field_name(name)}"[:_NAME_CHARACTERS_MAX]: str(value) for name, value in event.items()
    }
    priority = PRIORITIES.get(str(event.get("level")), PRIORITIES["info"])
    return ({"MESSAGE": str(line), "PRIORITY": str(priority), **fields},), {}


def datagram(fields: Mapping[str, str]) -> bytes:
    """Encode each field as NAME=VALUE, or length-prefixed if the value has several lines."""
    parts = []
    for name, text in fields.items():
        content = text.encode(errors="replace")
        if b"\n" in content:
            parts.append(name.encode() + b"\n" + len(content).to_bytes(8, "little") + content + b"\n")
        else:
            parts.append(name.encode() + b"=" + content + b"\n")
    return b"".join(parts)


def _field_name(name: str) -> str:
    return _NOT_IN_NAMES.sub("_", name.upper())
