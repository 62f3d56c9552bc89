"""`lock` and `watch` outlast the commands that they run, and pass each signal on once."""

import json
import os
import pty
import re
import select
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path

import pytest

from clientctl.cli.jobs.processes import all_processes, with_descendants
from clientctl.sync import Client
from raftd.testing import Cluster
from tests.support.processes.commands import patient_environment
from tests.support.waiting import BOUND_S, block_until

pytestmark = pytest.mark.processes

WORKER = """
import os, signal, sys
for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1:
    signal.signal(number, lambda number, frame: None)
os.set_blocking(2, False)
signal.set_wakeup_fd(2)  # one byte for each signal
print("started", flush=True)
sys.stdin.read()
"""
SCRIPT = ("--", "sh", "-c", '"$@"; echo finished', "sh", sys.executable, "-c", WORKER)
"""A shell that dies of any signal, while the program that it waits for runs until its input ends."""
LOCK = ("lock", "job", "--ttl=600")


@pytest.fixture(scope="module")
def client():
    with Cluster() as cluster, Client(cluster.endpoint, timeout=BOUND_S) as connected:
        connected.endpoint = cluster.endpoint
        yield connected


@pytest.fixture
def start(client):
    def kill(group):
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)

    def start(*arguments, prelude="pass", **options):
        # The tests may have been started with these signals ignored.
        program = f"""import signal
signal.signal(signal.SIGHUP, signal.SIG_DFL); signal.signal(signal.SIGINT, signal.default_int_handler)
{prelude}
from clientctl.main import main; main()"""
        process = subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            env=patient_environment() | {"CLIENTCTL_ENDPOINTS": client.endpoint},
            start_new_session=True,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | options,
        )
        stack.enter_context(process)
        stack.callback(kill, process.pid)
        return process

    with ExitStack() as stack:
        yield start
    client.delete("job/", prefix=True)


def until_started(process):
    assert b"started\n" in process.stdout


def next_signal(process):
    """Return the next signal that the worker reports, among the text of clientctl's messages."""
    while (byte := process.stderr.read(1)) >= b" ":
        process.stderr.readline()
    return ord(byte)


@pytest.mark.parametrize(
    ("send", "number"), [(os.kill, signal.SIGTERM), (os.kill, signal.SIGHUP), (os.killpg, signal.SIGINT)]
)
def test_a_job_gets_a_signal_once_and_keeps_the_lock_until_it_ends(client, start, send, number):
    holder = start(*LOCK, *SCRIPT)
    until_started(holder)
    send(holder.pid, number)
    assert next_signal(holder) == number
    for _ in range(2):  # a repetition would arrive before these
        holder.send_signal(signal.SIGUSR1)
        assert next_signal(holder) == signal.SIGUSR1
    assert client.get("job/", prefix=True).count == 1
    holder.stdin.close()
    assert (holder.wait(BOUND_S), client.get("job/", prefix=True).count) == (130, 0)


@pytest.mark.parametrize(("ignored", "script"), [("SIGCHLD", "exit 7"), ("SIGINT", "kill -INT $$; exit 7")])
def test_a_job_keeps_its_status_if_the_parent_ignores_a_signal(start, ignored, script):
    prelude = f"signal.signal(signal.{ignored}, signal.SIG_IGN)"
    assert start(*LOCK, "--", "sh", "-c", script, prelude=prelude).wait(BOUND_S) == 7


@pytest.mark.parametrize(
    ("file", "word"),
    [("cmdline", "clientctl"), ("cmdline", sys.executable), ("comm", Path(sys.executable).name)],
    ids=["pkill -f clientctl", "pkill -f interpreter", "pkill interpreter"],
)
def test_a_job_gets_a_signal_that_is_sent_to_every_process_of_a_name(start, file, word):
    holder = start(*LOCK, "--", "sh", "-c", "echo started; exec sleep inf")
    until_started(holder)
    for process in reversed(with_descendants({holder.pid}, all_processes())):
        if word in Path(f"/proc/{process.pid}/{file}").read_text():
            os.kill(process.pid, signal.SIGTERM)
    assert holder.wait(BOUND_S) == 130


@pytest.mark.parametrize("script", ["kill $PPID", "(kill $PPID)", "kill $PPID; exec sleep inf"])
def test_a_command_ends_watch_by_a_signal_to_its_parent(client, start, script):
    watcher = start(
        "watch", "key", f"--rev={client.put('key', '').header.revision}", "--", "sh", "-c", script
    )
    assert watcher.wait(BOUND_S) == -signal.SIGTERM


def test_a_guardian_passes_on_no_signal_from_outside_its_job(start):
    holder = start(*LOCK, "--", sys.executable, "-c", f"import os; print(os.getppid()){WORKER}")
    guardian = int(holder.stdout.readline())
    until_started(holder)
    os.kill(guardian, signal.SIGTERM)  # systemd, which does so, signals clientctl itself
    for _ in range(2):
        holder.send_signal(signal.SIGUSR1)
        assert next_signal(holder) == signal.SIGUSR1


def test_a_job_in_its_own_process_group_gets_a_signal_once(start):
    holder = start(*LOCK, "--", sys.executable, "-c", f"import os; os.setpgrp(){WORKER}")
    until_started(holder)
    os.killpg(holder.pid, signal.SIGTERM)
    assert select.select([holder.stderr], [], [], BOUND_S)[0]
    assert next_signal(holder) == signal.SIGTERM
    for _ in range(2):
        holder.send_signal(signal.SIGUSR1)
        assert next_signal(holder) == signal.SIGUSR1
    holder.stdin.close()
    assert holder.wait(BOUND_S) == 130


def test_the_loss_of_the_lock_ends_the_whole_job(client, start):
    hurry = "from clientctl.cli.jobs import supervisor; supervisor.KILL_AFTER_S = 0"
    holder = start("lock", "job", *SCRIPT, prelude=hurry)
    until_started(holder)
    client.lease_revoke(client.get("job/", prefix=True).kvs[0].lease)
    assert holder.stdout.read() == b""  # it ends with the last process that has it open
    assert holder.wait(BOUND_S) == 3


def test_a_job_is_ended_while_a_lock_that_is_not_renewed_still_lasts(client, start):
    """The lease's clock shows a tenth of a second once the worker runs, although the server's has minutes."""
    running_out = """from clientctl.cli.jobs import supervisor; from clientctl.leases import Lease
supervisor.KILL_AFTER_S = 600
signal.signal(signal.SIGALRM, lambda *_: setattr(Lease, "remaining_s", 0.1))"""
    holder = start(*LOCK, *SCRIPT, prelude=running_out)
    until_started(holder)
    holder.send_signal(signal.SIGALRM)
    assert holder.stdout.read() == b""
    assert holder.wait(BOUND_S) == 3
    assert b"could not be renewed in time" in holder.stderr.read()


@pytest.mark.parametrize("command", [LOCK, ("watch", "key", "--rev=1")], ids=["lock", "watch"])
def test_a_whole_job_dies_with_clientctl(client, start, command):
    client.put("key", "")
    holder = start(*command, *SCRIPT)
    until_started(holder)
    holder.send_signal(signal.SIGKILL)
    assert holder.stdout.read() == b""  # it ends with the last process that has it open


SCRIPTS = {
    "orphan": 'exec 3<&0; ("$@" <&3 &); exec cat >/dev/null',
    "own group": 'timeout 1h "$@"; echo finished',
    "own session": 'setsid --wait "$@"; echo finished',  # as `su -c` does
}


@pytest.mark.parametrize("send", [os.kill, os.killpg])
@pytest.mark.parametrize("script", SCRIPTS)
def test_no_part_of_a_job_outlives_clientctl(start, send, script):
    holder = start(*LOCK, "--", "sh", "-c", SCRIPTS[script], "sh", sys.executable, "-c", WORKER)
    until_started(holder)
    send(holder.pid, signal.SIGKILL)
    assert select.select([holder.stdout], [], [], BOUND_S)[0]
    assert holder.stdout.read() == b""


def test_a_daemon_outlives_a_command_that_is_stopped(start):
    script = 'exec 3<&0; (setsid sh -c "$0" <&3 2>&- &); echo detached; exec sleep inf'
    holder = start(*LOCK, "--", "sh", "-c", script, "read line; echo started; exec cat")
    assert holder.stdout.readline() == b"detached\n"
    os.write(holder.stdin.fileno(), b"\n")
    until_started(holder)
    holder.terminate()
    holder.stderr.read()  # until the command and its guardian have ended
    holder.stdin.write(b"alive")
    holder.stdin.close()
    assert holder.stdout.read() == b"alive"


def test_a_command_inherits_more_descriptors_than_select_takes(start):
    prelude = """import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
for _ in range(1100): os.set_inheritable(os.dup(0), True)"""
    holder = start(*LOCK, "--", "true", prelude=prelude)
    assert (holder.communicate()[1], holder.returncode) == (b"", 0)


def test_an_empty_command_is_not_found(start):
    assert start(*LOCK, "--", "").communicate()[1] == b"Error: '': the command's name is empty\n"


def test_a_command_that_cannot_be_started(start):
    holder = start(*LOCK, "--", "/absent")
    assert holder.communicate()[1] == b"Error: /absent: No such file or directory\n"


@pytest.mark.parametrize("name", [(), ("etcdctl",)], ids=["clientctl", "etcdctl"])
def test_the_command_of_watch_gets_the_revision_of_its_event(client, start, name):
    revisions = [client.put("revised", value).header.revision for value in "abc"]
    watcher = start(
        *name, "watch", "revised", f"--rev={revisions[0]}", "--", "printenv", "ETCD_WATCH_REVISION"
    )
    given = islice((int(line) for line in watcher.stdout if line.strip().isdigit()), 3)
    assert list(given) == ([revisions[-1]] * 3 if name else revisions)


def test_watch_outlasts_its_command(client, start):
    watcher = start("watch", "key", f"--rev={client.put('key', '').header.revision}", *SCRIPT)
    until_started(watcher)
    for number in signal.SIGTERM, signal.SIGUSR1:
        watcher.send_signal(number)
        assert next_signal(watcher) == number
    watcher.stdin.close()
    assert watcher.wait(BOUND_S) == -signal.SIGTERM


def test_a_server_that_the_command_leaves_behind_goes_on(start):
    holder = start(*LOCK, "--", "sh", "-c", "exec 3<&0; cat <&3 &")
    assert holder.wait(BOUND_S) == 0
    assert holder.communicate(b"alive")[0] == b"alive"


def test_a_command_can_use_the_terminal(start):
    keyboard, terminal = pty.openpty()
    attach = "import fcntl, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0)"
    holder = start(*LOCK, "cat", "/dev/tty", prelude=attach, stdin=terminal)
    os.close(terminal)
    with open(keyboard, "wb", buffering=0) as keys:
        keys.write(b"typed\n")
        assert holder.stdout.readline() == b"typed\n"
        keys.write(b"\x03")
        assert holder.wait(BOUND_S) == 130


def test_as_etcdctl_a_command_gets_all_descriptors_but_the_input(start, tmp_path):
    (tmp_path / "file").write_text("passed on")
    with (tmp_path / "file").open() as file:
        holder = start(
            "etcdctl", *LOCK, "--", "cat", "-", f"/dev/fd/{file.fileno()}", pass_fds=[file.fileno()]
        )
        assert holder.communicate(b"the script's input")[0] == b"passed on"


@pytest.mark.parametrize("wait", ["--wait=0", "--wait=300ms", "--timeout=5s"])
def test_a_limited_wait_names_the_holder_once_and_leaves_the_queue(client, start, wait):
    holder = start(*LOCK, "--", "sh", "-c", "echo started; cat", "secret")
    until_started(holder)
    waiter = start(*LOCK, wait, "--", "echo", "ran")
    output, errors = waiter.communicate()
    assert (waiter.returncode, output) == (75, b"")
    assert errors.count(f"sh (process {holder.pid} on {socket.gethostname()})".encode()) == 1
    (value,) = client.get_dict("job/").values()
    assert b"secret" not in value


def test_a_waiter_says_who_holds_the_lock_and_then_runs(start):
    holder = start(*LOCK, "--", "sh", "-c", "echo started; cat")
    until_started(holder)
    waiter = start(*LOCK, "--", "echo", "ran")
    assert waiter.stderr.readline().startswith(b"Waiting for the lock, which is held by sh (process ")
    holder.stdin.close()
    assert waiter.stdout.read() == b"ran\n"


def test_a_free_lock_is_taken_without_waiting(start):
    assert start(*LOCK, "--wait=0", "--timeout=5m", "--", "echo", "ran").communicate() == (b"ran\n", b"")


def test_a_lease_id_from_json_is_accepted_again(client, start):
    def printed(*arguments):
        return json.loads(start(*arguments, "-w", "json", "--hex").communicate()[0])

    lease = printed("lease", "grant", "600")["ID"]
    printed("put", "job/leased", "v", "--lease", lease)
    assert client.get("job/leased").kvs[0].lease == int(lease, 16)
    assert printed("get", "job/leased")["kvs"][0]["lease"] == lease
    assert printed("lease", "timetolive", lease)["id"] == lease
    assert {"id": lease} in printed("lease", "list")["leases"]
    (change,) = printed("history", "job/leased")["changes"]
    assert change["lease"] == lease


def test_history_shows_when_a_key_has_changed(client, start):
    def has_time():  # a node knows no times in its first second
        client.put("job/timed", "v")
        newest = start("history", "job/timed", "--limit=1").communicate()[0]
        return re.fullmatch(rb"\d+\tput\tjob/timed\tv\t[-\d]{10} [:\d]{8} UTC\n", newest)

    block_until(has_time)
