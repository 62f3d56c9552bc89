"""The everyday jobs of the command line guide, as real processes."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from clientctl import Client
from clientctl.user import AUTH
from docs.generators.console import sections
from raftd.shared.pb import auth_pb2 as auth
from raftd.testing import Cluster
from tests.support.processes.commands import patient_environment
from tests.support.tls.client_ports import programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S, block_until

pytestmark = pytest.mark.processes

ONLY_APP = auth.Permission(permType=auth.Permission.READWRITE, key=b"app/", range_end=b"app0")
SET_UP = [
    ("UserAdd", auth.AuthUserAddRequest(name="root", options={"no_password": True})),
    ("UserAdd", auth.AuthUserAddRequest(name="app", options={"no_password": True})),
    ("RoleAdd", auth.AuthRoleAddRequest(name="app")),
    ("RoleGrantPermission", auth.AuthRoleGrantPermissionRequest(name="app", perm=ONLY_APP)),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="app", role="app")),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="root", role="root")),
    ("AuthEnable", auth.AuthEnableRequest()),
]
CRON = ("clientctl", "lock", "job", "--wait=0", "--min-hold=50m", "--ttl=600", "--")


def environment(endpoints, **settings):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {f"CLIENTCTL_{name.upper()}": str(value) for name, value in settings.items()}
    return patient_environment() | variables | {"PATH": path, "CLIENTCTL_ENDPOINTS": ",".join(endpoints)}


@programs
async def test_the_guide_runs_with_tls_and_one_prefix(tmp_path, program):
    steps, made = sections("guides/commands.md")["Everyday jobs"], EtcdCa(tmp_path, TOOLS["openssl"])
    for name in ("root", "app"):
        made.issue(name, {"CN": name})
    async with serving(program, made, ["--client-cert-auth"]) as port:
        endpoints, tls = [f"https://{port.address}"], port.tls("app")
        async with Client(endpoints, tls=port.tls("root"), timeout=BOUND_S) as root:
            for method, request in SET_UP:
                await root.call_once(AUTH[method], request)
        script = "".join(f"{step.command}\nprintf '\\0%d\\0' $?\n" for step in steps)
        with trio.fail_after(BOUND_S):
            done = await trio.run_process(
                ["bash", "-c", f"exec 2>&1\n{script}wait"],
                cwd=tmp_path,
                env=environment(endpoints, cacert=tls.cacert, cert=tls.cert, key=tls.key),
                capture_stdout=True,
            )
    fields = done.stdout.decode().split("\0")
    for step, printed, status in zip(steps, fields[:-1:2], fields[1::2], strict=True):
        assert (status, step.accepts(printed)) == ("0", True), (step, printed)


@pytest.mark.parametrize("status", [0, 7])
def test_min_hold_keeps_out_late_hosts_and_earlier_waiters_over_a_failover(status):
    with Cluster(3) as cluster, ExitStack() as stack:

        def start(*arguments):
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            process = stack.enter_context(
                subprocess.Popen(arguments, env=environment(cluster.endpoints), **pipes)
            )
            stack.callback(process.kill)
            return process

        client = cluster.client(timeout=BOUND_S)
        first = start(*CRON, "sh", "-c", f"echo running; read line; exit {status}")
        assert first.stdout.readline() == b"running\n"
        (key,) = client.get_dict("job/")
        waiter = start("clientctl", "lock", "job", "--ttl=6000", "--", "true")
        block_until(lambda: len(client.get_dict("job/")) == 2)
        cluster.leader.kill()
        assert b"Warning" not in first.communicate(b"\n", BOUND_S)[1]
        assert first.returncode == status
        cluster.advance_clock(2000)
        late = start(*CRON, "true")
        assert b"Waiting" not in late.communicate(timeout=BOUND_S)[1]
        assert (late.returncode, waiter.poll(), key in client.get_dict("job/")) == (75, None, True)
        (lock,) = json.loads(start("clientctl", "locks", "-wjson").communicate(timeout=BOUND_S)[0])["locks"]
        assert (lock["holders"][0]["holder"][:3], lock["waiters"]) == ("sh ", 1)
        cluster.advance_clock(2000)
        assert b"counts as a holder" not in waiter.communicate(timeout=BOUND_S)[1]
        assert waiter.returncode == 0


def test_a_job_that_outlasts_min_hold_releases_its_lock_at_once():
    with Cluster() as cluster:
        arguments = [*CRON[:-2], "--ttl=9000", "--", "sh", "-c", "echo running; read line"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(arguments, env=environment(cluster.endpoints), **pipes) as job:
            assert job.stdout.readline() == b"running\n"
            cluster.advance_clock(4000)
            assert (job.communicate(b"\n", BOUND_S), job.returncode) == ((b"", b""), 0)
        assert cluster.client().get_dict("") == {}


def test_refresh_outlasts_a_failover_a_compaction_and_a_large_value(tmp_path):
    def is_rendered(value):
        return (tmp_path / "out").exists() and (tmp_path / "out").read_bytes() == value

    script = 'clientctl get "$0" --raw >new && mv new out'
    arguments = ["clientctl", "watch", b"k\xff", "--refresh", "--", "sh", "-c", script, b"k\xff"]
    with Cluster(3) as cluster:
        client = cluster.client(timeout=BOUND_S)
        client.put(b"k\xff", "first")
        with subprocess.Popen(arguments, env=environment(cluster.endpoints), cwd=tmp_path) as watch:
            try:
                block_until(lambda: is_rendered(b"first"))
                watch.send_signal(signal.SIGSTOP)
                cluster.leader.kill()
                for value in (b"second", bytes(300_000)):
                    client.compact(client.put(b"k\xff", value).header.revision)
                watch.send_signal(signal.SIGCONT)
                block_until(lambda: is_rendered(bytes(300_000)))
                watch.terminate()
                assert watch.wait(BOUND_S) == -signal.SIGTERM
            finally:
                watch.kill()
