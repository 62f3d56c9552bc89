"""An application on an older Python keeps the library of 0.3.0, beside this release's servers."""

import subprocess

import pytest
import trio

from clientctl.main import run
from tests.support.processes.cluster import running_cluster
from tests.support.programs import INSTALLABLE, unpack_release
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

LAST_FOR_OLDER_PYTHONS = "3ceb9a83"
APPLICATION = f"""
import sys
from clientctl.errors import KeyValueError
from clientctl.sync import Client
from clientctl.tls import Tls

endpoints, *files = sys.argv[1:]
options = dict(tls=Tls(*files), user="app", password="secret", timeout={BOUND_S}, dial_timeout={BOUND_S})
with Client(endpoints.split(","), **options) as client, client.watch("app/count") as watch:
    with client.lock("app/lock", ttl={BOUND_S}):
        for line in sys.stdin:
            client.put("app/count", line)
            event = next(iter(watch))
            assert event.kv.value == client.get_value("app/count") == line.encode()
            print(event.kv.version, flush=True)
    try:
        client.put("other", "")
    except KeyValueError as error:
        print(error)
"""
USERS = (
    *("user add root:secret", "user grant-role root root", "user add app:secret", "role add app"),
    *("role grant-permission app readwrite app/ --prefix", "user grant-role app app", "auth enable"),
)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The system's, which is older than 3.15."""
    directory = tmp_path_factory.mktemp("last")
    subprocess.run(["/usr/bin/python3", "-I", "-m", "venv", directory / "venv"], check=True)
    pip = [directory / "venv/bin/python", "-I", "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run(
        [*pip, unpack_release(LAST_FOR_OLDER_PYTHONS, directory, (*INSTALLABLE, "setup.py"))], check=True
    )
    return pip[0]


@pytest.mark.parametrize("servers", [("p1",), ("n1", "n2", "n3")], ids=["proxy", "nodes"])
async def test_it_works_with_tls_and_users_over_a_failover(python, tmp_path, servers):
    async with running_cluster(tmp_path, tls=True) as cluster:
        tls, leader = cluster.record.tls, await cluster.leader()
        files = (tls.cacert, tls.cert, tls.key)
        endpoints = ",".join(cluster.process(name).client_url for name in servers)
        flags = [f"--{name}={file}" for name, file in zip(("cacert", "cert", "key"), files, strict=True)]
        for line in USERS:
            arguments = [f"--endpoints={endpoints}", f"--timeout={BOUND_S}", *flags, *line.split()]
            assert await trio.to_thread.run_sync(run, arguments) == 0
        argv = [python, "-I", "-c", APPLICATION, endpoints, *files]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as application:
            for count in (1, 2, 3):
                if count == 2:
                    await cluster.kill(leader)
                application.stdin.write(b"%d\n" % count)
                assert await trio.to_thread.run_sync(application.stdout.readline) == b"%d\n" % count
            said, _ = await trio.to_thread.run_sync(application.communicate)
        assert (application.returncode, b"permission denied" in said) == (0, True)
