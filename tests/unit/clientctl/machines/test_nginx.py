"""The settings of NGINX and of the proxies behind it, and the order in which they take effect."""

import re
import tomllib

import pytest

from clientctl.tools.machines.raftd_python import nginx
from clientctl.tools.machines.raftd_python.nginx import COUNTS, instance_settings
from raftd.serving.transport.descriptors import MEMORY_PER_CONNECTION_BYTES
from tests.support.processes.nginx import CONFIGURATIONS


@pytest.mark.parametrize("gateway", [8079, 8081, 8082, 8086, 8095, 9000])
def test_no_two_proxies_share_a_port(gateway):
    text = f'listen-metrics-urls = ["http://127.0.0.1:8080"]\nlisten-http-addr = "127.0.0.1:{gateway}"\n'
    ports = []
    for index in range(max(COUNTS)):
        settings = tomllib.loads(instance_settings(text, index))
        addresses = [*settings["listen-metrics-urls"], settings["listen-http-addr"], settings["listen-addr"]]
        ports += [int(address.rpartition(":")[2]) for address in addresses]
    assert ports[:2] == [8080, gateway]
    assert len(set(ports)) == len(ports)


def directives(text):
    """Return a configuration without its comments, ports, paths and sizes."""
    local = r"#.*|^ *(include|pid|access_log|log_format|worker_rlimit_nofile|worker_connections) [^;]*;"
    return re.sub(r"(?<=127.0.0.1):\d+", "", re.sub(local, "", text, flags=re.MULTILINE)).split()


def test_deliver_writes_what_is_shipped():
    shipped = (CONFIGURATIONS / "passthrough.conf").read_text()
    assert shipped == nginx.example_configuration(), "run: make reference"
    for_clients, _, probe = nginx.configuration("2379", 2).partition("\nhttp {")
    assert directives(for_clients) == directives(shipped)
    assert re.findall(r"listen (.*);", probe) == ["127.0.0.1:5400"]
    assert "limit_conn" not in directives(shipped)


@pytest.mark.parametrize("name", ["passthrough.conf", "grpc.conf"])
def test_nginx_cuts_nothing_that_proxyd_would_keep(name):
    text = (CONFIGURATIONS / name).read_text()
    words = directives(text)
    assert not {"least_conn;", "worker_shutdown_timeout"} & set(words)
    assert {"so_keepalive=30s:10s:3;", "max_fails=0;"} <= set(words)
    assert f"worker_connections {nginx.worker_connections(2, 1 << 40)};" in text
    timeouts = dict(re.findall(r"(\w+(?<!connect)_timeout) (\w+);", " ".join(words)))
    of_stalls = dict.fromkeys(("client_header_timeout", "send_timeout"), "60s")
    assert timeouts.keys() & {"proxy_timeout", "grpc_read_timeout"}
    assert timeouts == {name: of_stalls.get(name, "3650d") for name in timeouts}


@pytest.mark.parametrize("count", [2, 3, 16])
@pytest.mark.parametrize("mib", [450, 2048, 31_000])
def test_the_proxyd_are_full_before_a_worker_is(count, mib):
    files = re.search(r"LimitNOFILE=(\d+)", (CONFIGURATIONS.parent / "proxyd@.service").read_text())[1]
    admitted = count * min(int(files), (mib << 20) // count // MEMORY_PER_CONNECTION_BYTES)
    assert 2 * admitted < nginx.worker_connections(count, mib << 20) <= nginx.NGINX_FILES
