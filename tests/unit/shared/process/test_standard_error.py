"""No program's exit status or standard output depends on its standard error."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from raftd.shared.ports import PortGuard
from tests.support.waiting import BOUND_S

NO_SERVER = "--endpoints={refusing} --dial-timeout=50ms --timeout=50ms"
STATUSES = {
    f"clientctl get k {NO_SERVER}": 3,
    "raftd --no-such-flag": 2,
    f"clientctl put k v {NO_SERVER}": 3,
    f"clientctl get k --prefix --sort-by=KEY {NO_SERVER}": 3,
    "clientctl get k --no-such-flag": 2,
    "raftd --listen-client-urls=http://{taken} --listen-peer-urls=http://{refusing}": 1,
    "proxyd --no-such-flag": 2,
    "proxyd --endpoints={refusing} --listen-addr={taken}": 1,
    "bench --no-such-flag": 2,
    "bench report absent absent": 1,
}


@pytest.fixture
def run(tmp_path):
    ports = PortGuard()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        addresses = {
            "taken": f"127.0.0.1:{taken.getsockname()[1]}",
            "refusing": f"127.0.0.1:{ports.take_free()}",
        }

        def run(command, start="", **streams):
            program = [sys.executable, "-E", "-m", *command.format_map(addresses).split()]
            argv = ["sh", "-c", f'{start} exec "$@"', "sh", *program]
            options = {"stdout": subprocess.PIPE, "cwd": tmp_path, "timeout": BOUND_S}
            ended = subprocess.run(argv, check=False, **options, **streams)
            return ended.returncode, ended.stdout

        yield run
    ports.close()


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("command", STATUSES)
@pytest.mark.parametrize("state", ["closed", "closed with the input", "full", "broken pipe"])
def test_the_state_of_standard_error_changes_no_result(run, state, command):
    reader, writer = os.pipe()
    os.close(reader)
    starts = {
        "closed": "exec 2>&-;",
        "closed with the input": "exec <&- 2>&-;",
        # The file is as large as it may become.
        "full": "truncate -s 1G errors; ulimit -f 1048576; exec 2>>errors;",
    }
    with open(writer, "wb") as broken:
        assert run(command, starts.get(state, ""), stderr=broken) == (STATUSES[command], b"")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("command", STATUSES)
def test_no_line_takes_two_writes(run, command):
    """A packet socket keeps the writes apart."""
    with ExitStack() as stack:
        ours, theirs = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        run(command, stderr=theirs)
        theirs.close()
        writes = list(iter(partial(ours.recv, 1 << 16), b""))
    assert {write[-1:] for write in writes} == {b"\n"}
