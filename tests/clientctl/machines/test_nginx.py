"""The settings of the proxies behind NGINX."""

import tomllib

import pytest

from clientctl.tools.machines.raftd_python.nginx import COUNTS, instance_settings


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
