"""Entries for systemd's journal, received as the journal would receive them."""

import io
import json
import os
import socket
import tempfile
from functools import partial
from pathlib import Path

import structlog

from raftd.serving.process.journald import JournalLogger, datagram, entry, writes_to_journal


def parsed(sent: bytes) -> dict[str, str]:
    """As in systemd's "Native Journal Protocol"."""
    fields = {}
    while sent:
        head, _, rest = sent.partition(b"\n")
        name, equals, value = head.partition(b"=")
        if not equals:
            size = int.from_bytes(rest[:8], "little")
            value, rest = rest[8 : 8 + size], rest[8 + size :]
            assert rest[:1] == b"\n"
            rest = rest[1:]
        fields[name.decode()] = value.decode()
        sent = rest
    return fields


def test_an_event_becomes_one_json_line_and_a_field_for_each_value() -> None:
    event = {"event": "role changed", "level": "warning", "role": "leader", "term": 7, "waits-for": None}
    ((fields,), more) = entry(None, "info", event)
    assert more == {}
    received = parsed(datagram(fields))
    assert json.loads(received.pop("MESSAGE")) == event
    assert received == {
        "PRIORITY": "4",
        "RAFTD_EVENT": "role changed",
        "RAFTD_LEVEL": "warning",
        "RAFTD_ROLE": "leader",
        "RAFTD_TERM": "7",
        "RAFTD_WAITS_FOR": "None",
    }


def test_values_of_several_lines_and_names_of_any_length_arrive_whole() -> None:
    ((fields,), _) = entry(None, "error", {"event": "a\nb=c\n", "x" * 100: 1})
    received = parsed(datagram(fields))
    assert received["RAFTD_EVENT"] == "a\nb=c\n"
    assert received["RAFTD_" + "X" * 58] == "1"


def test_what_no_datagram_holds_goes_to_the_stream_as_a_line() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal,
    ):
        path = str(Path(directory) / "socket")
        journal.bind(path)
        stream = io.StringIO()
        logger = JournalLogger(partial(print, file=stream), path)
        log = structlog.wrap_logger(logger, processors=[entry])
        log.info("short")
        assert parsed(journal.recv(65536))["RAFTD_EVENT"] == "short"
        log.info("long", value="x" * 10_000_000)
        assert json.loads(stream.getvalue())["event"] == "long"
        journal.close()
        log.info("nobody there")
        assert json.loads(stream.getvalue().splitlines()[1])["event"] == "nobody there"
        logger.close()


def test_the_journal_reads_the_stream_that_systemd_names(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as stream:
        found = os.fstat(stream.fileno())
        assert writes_to_journal(stream, {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}"})
        assert not writes_to_journal(stream, {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino + 1}"})
        assert not writes_to_journal(stream, {})
    assert not writes_to_journal(io.StringIO(), {"JOURNAL_STREAM": "1:2"})
