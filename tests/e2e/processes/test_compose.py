"""etcd's compose files work with one more variable: three members, a proxy and their clients, each in
a network namespace. `test_certificates_matrix.py` tries every method from inside and outside."""

import json
import os
import subprocess
import sys

import pytest

from clientctl.client import Client
from clientctl.errors import NotDone
from raftd.shared.transport.client import channel
from tests.repository.deploy.stack import DEPLOY
from tests.support.processes.containers import INSIDE, MEMBERS, NETWORKS, OUTSIDE, PROXY, composed
from tests.support.waiting import BOUND_S

pytestmark = [pytest.mark.processes, pytest.mark.needs("root", "ip")]

ENDPOINT = f"http://{MEMBERS[0]}:2379"
FETCH = """import sys, urllib.request as web
request = web.Request(sys.argv[1], headers=dict(it.split("=") for it in sys.argv[2:]))
print(web.build_opener(web.ProxyHandler({})).open(request).read().decode())"""


@pytest.fixture(scope="module")
def containers(tmp_path_factory):
    with composed(tmp_path_factory.mktemp("compose")) as running:
        yield running


def clientctl(containers, *arguments, **variables):
    flags = ("--endpoints", ENDPOINT, f"--timeout={BOUND_S}s", f"--dial-timeout={BOUND_S}s")
    return containers.python(INSIDE, "-m", "clientctl", *arguments, *flags, **variables)


def test_patroni_elects_its_leader(containers):
    ended = containers.python(
        INSIDE, "-m", "tests.e2e.processes.stock_clients.stock_patroni", f"{MEMBERS[1]}:2379"
    )
    assert (ended.returncode, ended.stdout) == (0, "done\n"), ended


def test_the_health_check_needs_only_the_servers_variable(containers):
    assert (
        clientctl(containers, "etcdctl", "endpoint", "health", RAFTD_PLAINTEXT_NETWORKS="private").returncode
        == 0
    )
    refused = clientctl(containers, "endpoint", "health")
    assert (refused.returncode, "--plaintext-networks" in refused.stderr) == (2, True)


def test_a_client_does_not_dial_a_name_outside_its_networks(containers):
    program = f"""from clientctl.sync import Client
with Client("{ENDPOINT}", plaintext_networks="10.77.0.4/31", dial_timeout=1) as client:
    client.put("leaked", "1")"""
    assert "10.77.0.1 is outside the networks" in containers.python(INSIDE, "-c", program).stderr


@pytest.mark.parametrize("member", MEMBERS[:2], ids=["one", "another"])  # at least one is a follower
def test_a_client_on_loopback_works_without_following_a_redirect_elsewhere(containers, member, monkeypatch):
    dialed, connect = set(), channel.connect_to_any
    monkeypatch.setattr(
        channel, "connect_to_any", lambda hosts, port: dialed.update(hosts) or connect(hosts, port)
    )

    async def resolve(address, logs_slow_dns):
        host = address.partition(":")[0]
        return [containers.address(host) if host in MEMBERS else host]

    async def work():
        async with Client("127.0.0.1:2379", timeout=BOUND_S) as client:
            await client.put(member, "secret")
            assert await client.get_value(member) == b"secret"
            with pytest.raises(NotDone, match="outside the networks"):
                await client.status(f"{MEMBERS[2]}:2379", timeout=1)

    monkeypatch.setattr(channel, "resolve", resolve)
    containers.run(member, work)
    assert dialed == {"127.0.0.1"}


def test_bench_runs(containers):
    flags = ("--endpoints", f"{PROXY}:2379", "--total", "5", "--warmup", "0", "--timeout", str(BOUND_S))
    ended = containers.python(INSIDE, "-m", "bench", "put", *flags, "--plaintext-networks", NETWORKS)
    assert "5 in total" in ended.stdout, ended


def test_the_log_doctor_and_the_status_page_say_that_it_is_on(containers):
    assert all("plaintext is allowed" in containers.log(name) for name in (*MEMBERS, PROXY))
    said = clientctl(containers, "doctor", "--plaintext-networks", NETWORKS).stdout
    assert "Plaintext is allowed on 10.77.0.0/30, 10.77.0.4/31, by the server" in said
    status = json.loads(containers.python(INSIDE, "-c", FETCH, f"http://{PROXY}:2379/status.json").stdout)
    assert status["plaintext_networks"] == NETWORKS.split(",")


def test_http_is_served_only_to_the_networks_and_under_known_names(containers):
    for url in (f"{ENDPOINT}/version", f"http://{PROXY}:8080/version"):
        assert "etcdserver" in containers.python(INSIDE, "-c", FETCH, url).stdout
        assert "403" in containers.python(INSIDE, "-c", FETCH, url, "Host=another.example").stderr
        assert containers.python(OUTSIDE, "-c", FETCH, url).returncode == 1


def test_the_version_is_etcds_and_ours(containers):
    first, second = containers.python(INSIDE, containers.directory / "etcd", "--version").stdout.splitlines()
    assert (first[:16], second[:13]) == ("etcd Version: 3.", "This is raftd")


@pytest.mark.parametrize("owner", [0, 999])
def test_a_node_runs_as_the_owner_of_its_volume(tmp_path, owner):
    os.chown(tmp_path, owner, 0)
    program = f"""import os, pathlib, runpy
runpy.run_path("{DEPLOY}/container/launch")["become_owner_of"](pathlib.Path("{tmp_path}/not/yet"))
print(*os.getresuid(), *os.getresgid())"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [str(owner)] * 6
