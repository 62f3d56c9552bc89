"""The blocking client in programs that fork or are killed, through a proxy, with TLS and users."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from http.client import HTTPConnection
from itertools import pairwise
from random import Random

import pytest

from clientctl import Client, sync
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb.rpc_pb2 import StatusRequest
from raftd.testing import Cluster
from tests.support.methods import MAINTENANCE
from tests.support.processes.cluster import lasting_cluster
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

PROLOGUE = """
import os, sys
from clientctl.sync import Client
from clientctl.tls import Tls
def connect():
    return Client([{address!r}], tls={tls!r}, user="root", password="secret", timeout={timeout})
client = connect()
"""
WEB = """
client.put("web/greeting", "hello")
config = client.cache("web/")

def application(environ, start_response):
    with client.lock("visits"):
        revision = client.put("web/last", environ["PATH_INFO"]).header.revision
    start_response("200 OK", [])
    return [config.wait(revision)["web/greeting"] + config["web/last"]]
"""
POOL = """
import multiprocessing

def work(number):
    return client.put(f"pool/{number}", "").header.revision

if __name__ == "__main__":
    with client, client.watch("pool/", prefix=True) as events, client.lease(60) as lease:
        with multiprocessing.get_context(sys.argv[1]).Pool(3) as pool:
            revisions = pool.map(work, range(30), chunksize=1)
        assert [next(events).kv.mod_revision for _ in revisions] == sorted(revisions)
        assert client.lease_time_to_live(lease).TTL > 0
"""
FORK = """
from contextlib import suppress
from clientctl.errors import LeaseLost
election = client.election("made before")
with client, client.lock("fork") as lock, client.watch("forked") as events:
    if not (child := os.fork()):
        assert lock.lease.lost
        with suppress(LeaseLost), client.lock("fork", lease=lock.lease, timeout=0):
            sys.exit(1)
        with election.campaign():
            client.put("forked", "")
        sys.exit(7)  # through all three blocks
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert next(events).kv.key == b"forked"
    assert client.txn([lock.held]).succeeded
"""
UNFINISHED = """
def hold():
    with client, client.lease(60), client.lock("unfinished"), client.cache("c/"), client.watch("w"):
        yield

holding = hold()
next(holding)  # the interpreter closes this generator when its threads no longer run
"""
SCHEDULER = """
for tick in client.every("schedule", seconds=0.05, skip_missed=False):
    os.write(1, f'["{tick.due.isoformat()}", {tick.revision}]\\n'.encode())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with lasting_cluster(tmp_path_factory.mktemp("cluster"), tls=True) as running:
        methods = auth.DESCRIPTOR.services_by_name["Auth"].methods_by_name
        with sync.Client([running.address("n1")], tls=running.record.tls, timeout=BOUND_S) as client:
            client.call_once(methods["UserAdd"], auth.AuthUserAddRequest(name="root", password="secret"))
            client.call_once(
                methods["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="root", role="root")
            )
            client.call_once(methods["AuthEnable"], auth.AuthEnableRequest())
        yield running


@pytest.fixture
def save(cluster, tmp_path):
    def save(program):
        address = cluster.record.proxies[0].client_url
        path = tmp_path / "program.py"
        path.write_text(PROLOGUE.format(address=address, tls=cluster.record.tls, timeout=BOUND_S) + program)
        return path

    return save


@contextmanager
def running(*arguments, **options):
    with subprocess.Popen([sys.executable, *map(str, arguments)], process_group=0, **options) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def test_gunicorn_with_preload(save, tmp_path):
    save(WEB)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        flags = ("--preload", "--workers=3", "--max-requests=3", f"--bind=fd://{listener.fileno()}")
        home = os.environ | {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
        with running(
            "-m", "gunicorn", *flags, "program", cwd=tmp_path, env=home, pass_fds=[listener.fileno()]
        ) as server:
            for number in range(12):
                with closing(HTTPConnection(*listener.getsockname(), timeout=BOUND_S)) as connection:
                    connection.request("GET", f"/{number}")
                    assert connection.getresponse().read() == b"hello/%d" % number
            server.terminate()
            assert server.wait(BOUND_S) == 0


def test_a_fork_without_pythons_hooks(save):
    """As uWSGI makes it. The child must give no work to an idle Trio worker of its parent.

    That worker is a stand-in. A real one waits for a lock, and from Python 3.14 on, such a wait can make the
    child crash in `_PyParkingLot_Unpark`, with or without a client.
    """
    program = """
import ctypes, unittest.mock
from trio._core import _thread_cache
_thread_cache.IDLE_TIMEOUT = 0.01
client.put("parent", "")
client.close()
while len(os.listdir("/proc/self/task")) > 1:  # a thread that `threading` has forgotten may want the GIL
    os.sched_yield()
_thread_cache.THREAD_CACHE._idle_workers[unittest.mock.Mock()] = None
if ctypes.PyDLL(None).fork():
    sys.exit(os.wait()[1] != 0)
connect().put("child", "")
os._exit(0)
"""
    with running(save(program)) as process:
        assert process.wait(2 * BOUND_S) == 0


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing(save, method):
    with running(save(POOL), method) as program:
        assert program.wait(BOUND_S) == 0


def test_a_child_that_exits_leaves_the_lock_and_the_watch_to_its_parent(save):
    with running(save(FORK)) as program:
        assert program.wait(BOUND_S) == 0


def test_txn_answers_while_its_input_is_open():
    with Cluster() as etcd:
        arguments = ("-m", "clientctl.main", "--endpoints", etcd.endpoint, "txn")
        with running(*arguments, stdin=subprocess.PIPE) as program:
            program.stdin.write(b"\nput a 1\n\n\n")
            program.stdin.flush()
            assert program.wait(BOUND_S) == 0


def test_a_program_exits_with_its_blocks_still_open(save):
    with running(save(UNFINISHED)) as program:
        assert program.wait(BOUND_S) == 0


async def test_no_tick_is_claimed_twice_while_schedulers_and_leaders_are_killed(cluster, save, tmp_path):
    program, log, random = save(SCHEDULER), tmp_path / "ticks", Random(1)
    root = Client(
        [cluster.record.proxies[0].client_url],
        tls=cluster.record.tls,
        user="root",
        password="secret",
        timeout=BOUND_S,
    )
    claims = []
    with log.open("ab") as output, ExitStack() as stack:
        workers = [stack.enter_context(running(program, stdout=output)) for _ in range(5)]
        async with root, root.watch("schedule") as events:
            for _ in range(4):
                claims += [(await anext(events)).kv for _ in range(random.randint(20, 40))]
                leader = await leader_of(root)
                for index in random.sample(range(5), 2):
                    assert workers[index].poll() is None
                    workers[index].kill()
                    workers[index] = stack.enter_context(running(program, stdout=output))
                await cluster.kill(leader)
                await cluster.restart(leader, wait=False)
            latest = (await root.put("end", "")).header.revision
            while claims[-1].mod_revision < latest:
                claims.append((await anext(events)).kv)
    stored = {kv.mod_revision: kv.value.split()[0].decode() for kv in claims if kv.version > 1}
    dues = [datetime.fromisoformat(due) for due in stored.values()]
    assert {(later - earlier).total_seconds() for earlier, later in pairwise(dues)} == {0.05}
    ticks = [json.loads(line) for line in log.read_text().splitlines()]
    assert len({due for due, _ in ticks}) == len(ticks)
    ran = {revision: due for due, revision in ticks if revision in stored}
    assert ran.items() <= stored.items()
    assert len(stored) - len(ran) <= 4 * 2 + 5  # a worker may be killed between its claim and its job


async def leader_of(client):
    # `client.status` makes only one attempt to connect, which can time out on a busy machine.
    leader = (await client.call_once(MAINTENANCE["Status"], StatusRequest())).leader
    return next(it.name for it in (await client.member_list()).members if leader == it.ID)
