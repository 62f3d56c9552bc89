"""Other people's clients keep a watch, a lease, a lock and their calls going while leaders fail.

Each program in `steady` takes endpoints and a key. It holds a lock below the key, puts ascending numbers,
reads them and renews its lease. It prints `event NUMBER`, `call-error TEXT` or `watch-error TEXT`, and exits
if its library gives up a watch or a lease.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.clusters import process
from tests.support.waiting import until

pytestmark = pytest.mark.needs("go", "clientv3", "nginx")

SOURCES = Path(__file__).with_name("steady")
EVENTS_BETWEEN_FAULTS = 3
OF_A_SERVER = re.compile(r"etcdserver: (?!server stopped)|raftd: |proxyd: ")
"""Any other error comes from the connection to the node that has gone, as it does with etcd."""


class SteadyClient:
    def __init__(self, name, command, endpoints, directory):
        self.name, self._log = name, directory / f"{name}.log"
        self.key = f"{directory.name}/{name}"
        self.child = process.start([*command, ",".join(endpoints), self.key], self._log)

    def lines(self, *kinds):
        text = self._log.read_text()
        assert self.child.poll() is None, f"{self.name}: {text[-2000:]}"
        return [line.split(" ", 1) for line in text.split("\n")[:-1] if line.startswith(kinds)]

    def check_events(self):
        """A number is repeated after a failed call, and skipped only after a failed watch."""
        last = None
        for kind, text in self.lines("event", "watch-error"):
            number = int(text) if kind == "event" else None
            assert None in (last, number) or number in (last, last + 1), (self.name, last, number)
            last = number

    def errors(self):
        return {text for _, text in self.lines("call-error", "watch-error")}


def with_rust_client(directory):
    """Its binding has no wheels for Python 3.15, so it gets an environment of the system's Python."""
    python = str(directory / "bin/python")
    subprocess.run(["/usr/bin/python3", "-I", "-m", "venv", directory], check=True)
    subprocess.run([python, "-I", "-m", "pip", "install", "--quiet", "etcd-client-py >= 0.6.1"], check=True)
    return python


def command_of(language, directory):
    if language == "node":
        return [shutil.which("node"), str(SOURCES / "node_client.js")]
    if language != "go":
        python = with_rust_client(directory / "venv") if language == "rust" else sys.executable
        # Tests of an installation set PYTHONSAFEPATH, which would hide the module beside the script.
        return [python, "-E", str(SOURCES / f"{language}_client.py")]
    environ = {**os.environ, "GO111MODULE": "off", "GOFLAGS": "", "GOPATH": "/usr/share/gocode"}
    environ.setdefault("GOCACHE", str(directory / "cache"))
    subprocess.run(["go", "build", "-o", directory, SOURCES / "go_client.go"], env=environ, check=True)
    return [str(directory / "go_client")]


async def until_served(clients):
    awaited = {client: len(client.lines("event")) + EVENTS_BETWEEN_FAULTS for client in clients}

    async def all_are():
        return not stuck()

    def stuck():
        return {it.name: it.errors() for it in clients if len(it.lines("event")) < awaited[it]}

    await until(all_are, stuck)


async def fail_leader(cluster, sent):
    leader, (follower, _) = await cluster.leader(), await cluster.followers()
    if sent != signal.SIGSTOP:
        await cluster.kill(leader, sent=sent)
        await cluster.restart(leader)
        return

    async def is_replaced():
        return (await cluster.status(follower)).leader not in (0, former)

    former = (await cluster.status(leader)).header.member_id
    os.kill(cluster.process(leader).pid, sent)
    try:
        await until(is_replaced)
    finally:
        os.kill(cluster.process(leader).pid, signal.SIGCONT)


async def locks_below(cluster, prefix):
    async with cluster.client("p1") as client:
        found = await client.get(prefix, prefix=True)
    return [(kv.key, kv.create_revision) for kv in found.kvs if kv.lease]


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("languages", "rounds"),
    [
        pytest.param(["go", "python", "rust"], 1, id="sample"),
        pytest.param(["go", "python", "rust"], 10, id="long", marks=pytest.mark.campaign),
        pytest.param(["node"], 10, id="node", marks=[pytest.mark.campaign, pytest.mark.needs("node-etcd3")]),
    ],
)
async def test_stock_clients_do_not_notice_failovers(cluster, tmp_path, languages, rounds):
    ways = {"nodes": cluster.names, "proxy": ["p1"], "nginx": ["nginx"]}
    clients = []
    with ExitStack() as stack:
        for language in languages:
            command = command_of(language, tmp_path)
            for way, servers in ways.items():
                clients.append(
                    SteadyClient(f"{language}-{way}", command, map(cluster.address, servers), tmp_path)
                )
                stack.callback(stack.enter_context(clients[-1].child).kill)
        await until_served(clients)
        locks = await locks_below(cluster, tmp_path.name)
        assert len(locks) == len(clients)
        for sent in [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP] * rounds:
            await fail_leader(cluster, sent)
            await until_served(clients)
        assert await locks_below(cluster, tmp_path.name) == locks
        for client in clients:
            client.check_events()
            is_direct = client.name.endswith("nodes")
            unexpected = [text for text in client.errors() if not is_direct or OF_A_SERVER.search(text)]
            assert not unexpected, client.name
