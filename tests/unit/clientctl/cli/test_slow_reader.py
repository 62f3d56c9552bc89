"""A slow reader of a command's output changes no result."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from itertools import pairwise

import pytest

from clientctl.cli.output import streams
from clientctl.cli.output.ranges import RangeOutput
from clientctl.files import spool
from clientctl.files.output_file import OutputFile
from clientctl.main import run
from clientctl.sync import Client
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.cli.descriptors import socket_pair, terminal

KEYS = 150
"""More than one page."""
VALUE = b"v" * 40_000


@pytest.fixture(scope="module")
def client():
    with Cluster() as cluster, Client(cluster.endpoints, timeout=BOUND_S) as client:
        for number in range(KEYS):
            client.put(f"k/{number}", VALUE)
        yield client


@pytest.mark.parametrize("connect", [os.pipe, socket_pair, terminal])
def test_a_range_is_fetched_before_any_of_it_is_read(client, monkeypatch, connect):
    is_fetched = threading.Event()
    monkeypatch.setattr(RangeOutput, "end", lambda self: is_fetched.set() or b"")
    near, far = connect()
    arguments = [
        f"--endpoints={client.endpoints[0]}",
        f"--timeout={BOUND_S}",
        "get",
        "k/",
        "--prefix",
        "--print-value-only",
    ]
    with open(far, "w") as output, open(near, "rb") as reader:
        monkeypatch.setattr(sys, "stdout", output)
        command = threading.Thread(target=run, args=[arguments], daemon=True)
        command.start()
        assert is_fetched.wait(BOUND_S)
        client.compact(client.put("other").header.revision)
        assert reader.read(KEYS * (len(VALUE) + 1)) == KEYS * (VALUE + b"\n")
        command.join()


@contextmanager
def behind_a_full_pipe(client, *arguments):
    """Yield a command whose output nobody reads, and the pipe's other end."""
    near, far = os.pipe()
    os.set_blocking(far, False)
    with suppress(BlockingIOError):
        while True:
            os.write(far, bytes(4096))
    os.set_blocking(far, True)
    argv = [
        "env",
        "--default-signal",
        sys.executable,
        "-m",
        "clientctl",
        f"--endpoints={client.endpoints[0]}",
        f"--timeout={BOUND_S}",
    ]
    with open(near, "rb") as reader, subprocess.Popen([*argv, *arguments], stdout=far) as command:
        os.close(far)
        try:
            yield command, reader
        finally:
            command.kill()


@pytest.mark.slow
def test_a_lease_is_still_renewed(client):
    """Only renewals let the remaining time grow, and the first one comes before any output."""
    lease, remaining_s = client.lease_grant(20).ID, []

    def has_grown_twice():
        remaining_s.append(client.lease_time_to_live(lease).TTL)
        return sum(before < after for before, after in pairwise(remaining_s)) >= 2

    with behind_a_full_pipe(client, "lease", "keep-alive", f"{lease:x}"):
        block_until(has_grown_twice)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["leaves", "interrupts"])
def test_a_reader_ends_the_command(client, how):
    with behind_a_full_pipe(client, "get", "k/", "--prefix") as (command, reader):
        reader.readline()
        reader.close() if how == "leaves" else command.send_signal(signal.SIGINT)
        assert command.wait(BOUND_S) == (0 if how == "leaves" else 130)


def test_a_snapshots_pipe_is_written_ahead_up_to_the_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(spool, "SPOOL_BYTES_MAX", 5 << 20)
    parts, written = [bytes([number]) * (2 << 20) for number in range(8)], []

    def write():
        with OutputFile(tmp_path / "fifo") as output:
            for part in parts:
                output.write(part)
                written.append(part)

    os.mkfifo(tmp_path / "fifo")
    threading.Thread(target=write, daemon=True).start()
    with open(tmp_path / "fifo", "rb") as reader:
        block_until(lambda: len(written) >= 3)
        for number, part in enumerate(parts):
            assert len(written) <= number + 4
            assert reader.read(len(part)) == part
        assert not reader.read()


def test_a_lost_message_changes_neither_the_output_nor_the_status(tmp_path, monkeypatch):
    """`NotShown` would turn the failure of a lock's command into status 0."""
    near, far = os.pipe()
    with open(far, "w") as messages, open(tmp_path / "output", "w") as output:
        monkeypatch.setattr(sys, "stderr", messages)
        monkeypatch.setattr(sys, "stdout", output)
        with streams.spooled():
            streams.say("m" * (2 << 20))
            streams.write(b"result")
            os.close(near)
    assert (tmp_path / "output").read_bytes() == b"result"


def test_nothing_overtakes_output_that_is_queued(tmp_path):
    reading, writing = os.pipe()
    queue, content = spool.Spool(), bytes(1 << 21)
    with open(reading, "rb") as pipe, (tmp_path / "later").open("wb") as file:
        queue.write(writing, content)
        queue.write(file.fileno(), b"later")
        queue.close(writing)
        early = (tmp_path / "later").read_bytes()
        assert (early, pipe.read(), (tmp_path / "later").read_bytes()) == (b"", content, b"later")
