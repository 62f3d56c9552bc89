"""A daemon survives a log reader that stops or disappears."""

import io
import os
import queue
from contextlib import suppress

import pytest

from raftd.serving.process import log_output
from raftd.serving.process.log_output import LogOutput
from tests.support.waiting import BOUND_S


@pytest.fixture
def pipe():
    reading, writing = os.pipe()
    with open(reading) as reader, open(writing, "w") as writer:
        yield reader, writer


def fill(writer):
    """Fill a pipe with empty lines, and leave it non-blocking, as a neighbour on the pipe may."""
    os.set_blocking(writer.fileno(), False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer.fileno(), b"\n" * 512)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_full_pipe_drops_lines_and_reports_the_gap_when_it_is_read_again(pipe, monkeypatch, is_blocking):
    monkeypatch.setattr(log_output, "QUEUED_BYTES_MAX", len("line 0\n") * 3)
    reader, writer = pipe
    fill(writer)
    os.set_blocking(writer.fileno(), is_blocking)
    reported, before = queue.Queue(), LogOutput.dropped_lines
    output = LogOutput(writer, reported.put)
    for number in range(10):
        output.info(f"line {number}")
    assert LogOutput.dropped_lines - before == 7
    lines = (line for line in reader if line != "\n")
    assert [next(lines) for _ in range(3)] == ["line 0\n", "line 1\n", "line 2\n"]
    assert reported.get(timeout=BOUND_S) == 7
    output.info("later")
    assert next(lines) == "later\n"


def test_a_closed_pipe_drops_lines(pipe):
    reader, writer = pipe
    reader.close()
    before = LogOutput.dropped_lines
    output = LogOutput(writer, pytest.fail)
    output.error("one")
    output.error("two")
    output.drain(BOUND_S)
    assert LogOutput.dropped_lines - before == 2


def test_a_full_disk_drops_lines_and_reports_the_gap():
    class Disk(io.StringIO):
        is_full = True

        def write(self, text):
            if self.is_full:
                raise OSError("No space left on device")
            return super().write(text)

    disk, reported = Disk(), []
    output = LogOutput(disk, reported.append)
    output.info("lost")
    disk.is_full = False
    output.info("kept")
    assert (disk.getvalue(), reported) == ("kept\n", [1])


def test_a_file_has_each_line_at_once(tmp_path):
    with (tmp_path / "log").open("w") as file:
        LogOutput(file, pytest.fail).info("written")
        assert (tmp_path / "log").read_text() == "written\n"
