"""Another program has made a command's standard streams non-blocking."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from raftd.testing import Cluster
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.cli.descriptors import socket_pair, terminal

# Writes to a descriptor whenever the command waits for a stream. Its exit closes that.
PROGRAM = """
import os, select, signal
signal.signal(signal.SIGINT, signal.default_int_handler)
from {package}.main import main
wait, is_waiting = select.select, open({descriptor}, "wb", 0)
select.select = lambda *arguments: (is_waiting.write(b"."), wait(*arguments))[1]
set_blocking = os.set_blocking
os.set_blocking = lambda descriptor, mode: set_blocking(descriptor, mode) if descriptor > 2 else os._exit(99)
main()
"""
LARGE = b"x" * 300_000


@pytest.fixture(scope="module")
def client():
    with Cluster() as cluster:
        client = cluster.client(timeout=BOUND_S)
        client.put("large", LARGE)
        yield client


@contextmanager
def waiting(client, line, stream, descriptor, status=0):
    """Run the block once the command waits for the stream, or has given up."""
    package, *arguments = line.split()
    if package == "clientctl":
        arguments += [
            f"--endpoints={client.endpoints[0]}",
            f"--timeout={BOUND_S}s",
            f"--dial-timeout={BOUND_S}s",
        ]
    os.set_blocking(descriptor, False)
    ours, theirs = os.pipe()
    argv = [sys.executable, "-c", PROGRAM.format(package=package, descriptor=theirs), *arguments]
    with open(ours) as sign, subprocess.Popen(argv, pass_fds=[theirs], **{stream: descriptor}) as process:
        os.close(theirs)
        sign.read(1)
        assert not os.get_blocking(descriptor)
        os.close(descriptor)
        yield process
    assert process.returncode == status


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("connect", [os.pipe, socket_pair])
@pytest.mark.parametrize(
    ("line", "first", "rest"),
    [("put k", b"a", b"b"), ("put k", b"", b"ab"), ("txn", b"\nput k a", b"b\n\n\n")],
)
def test_a_pause_is_not_the_end_of_the_input(client, connect, line, first, rest):
    client.delete("k")
    reader, writer = connect()
    os.write(writer, first)
    with waiting(client, f"clientctl {line}", "stdin", reader), open(writer, "wb") as stream:
        stream.write(rest)
    assert client.get_value("k") == b"ab"


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("connect", [os.pipe, socket_pair, terminal])
@pytest.mark.parametrize(
    ("line", "stream", "status", "expected"),
    [
        ("clientctl get large", "stdout", 0, LARGE),
        ("clientctl get large --prefix --sort-by=KEY", "stdout", 0, LARGE),
        ("clientctl put --help", "stdout", 0, b"Usage:"),
        ("clientctl put", "stderr", 2, b"put --help\n"),
        ("bench --help", "stdout", 0, b"--version"),
    ],
    ids=["fast start", "spool", "help", "error", "bench"],
)
def test_output_waits_for_room(client, connect, line, stream, status, expected):
    reader, writer = connect()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(1024))
    received = b""
    with waiting(client, line, stream, writer, status), suppress(OSError):  # a terminal ends with an error
        while part := os.read(reader, 1 << 16):
            received += part
    os.close(reader)
    assert expected in received


@pytest.mark.slow
@pytest.mark.parametrize("line", ["put k", "txn", "watch -i"])
def test_ctrl_c_ends_the_wait_for_input(client, line):
    reader, writer = os.pipe()
    with open(writer, "wb"), waiting(client, f"clientctl {line}", "stdin", reader, 130) as process:
        process.send_signal(signal.SIGINT)
