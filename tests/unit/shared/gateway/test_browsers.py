"""Pages of other sites cannot make a browser call the gateway."""

from contextlib import nullcontext

import pytest

from raftd.serving.gateway.origin_checks import check_host, check_site
from raftd.shared.errors import Status
from raftd.shared.settings.configuration import host_names
from tests.support.http import get
from tests.support.nodes.ports import node_and_proxy
from tests.support.nodes.via import a_server


@pytest.mark.parametrize(
    ("headers", "is_refused"),
    [
        ({}, False),
        ({"sec-fetch-site": "same-origin", "host": "localhost:2379"}, False),
        ({"sec-fetch-site": "none", "host": "127.0.0.1:2379"}, False),
        ({"sec-fetch-site": "cross-site", "host": "localhost:2379"}, True),
        ({"sec-fetch-site": "same-site", "host": "keys.example.org"}, True),
        ({"origin": "http://localhost:2379", "host": "localhost:2379"}, False),
        ({"origin": "http://localhost:8000", "host": "localhost:2379"}, True),
        ({"origin": "null", "host": "localhost:2379"}, True),
        ({"origin": "https://keys.example.org", "host": "127.0.0.1:2379"}, False),  # a reverse proxy
        ({"origin": "https://other.example.org", "host": "127.0.0.1:2379"}, True),
    ],
)
def test_which_sites_are_refused(headers, is_refused):
    with pytest.raises(Status, match="cross-origin") if is_refused else nullcontext():
        check_site(headers, ["keys.example.org", "*"])


@pytest.mark.parametrize(
    ("host", "allowed", "is_refused"),
    [
        *((host, "", False) for host in ("", "localhost:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1", "proxies")),
        *((host, "", True) for host in ("example.org", "10.0.0.1.example.org", "[example.org", "localhost.")),
        ("Keys.Example.org:443", "a.example, KEYS.example.org", False),
        ("other.example.org", "example.org", True),
        ("other.example.org", "*", False),
    ],
)
def test_which_hosts_are_refused(host, allowed, is_refused):
    with pytest.raises(Status, match="--host-whitelist") if is_refused else nullcontext():
        check_host("GET", "/metrics", {"host": host}, host_names(allowed))


@pytest.mark.parametrize("value", ["https://example.org", "example.org:443", "*.example.org"])
def test_the_whitelist_takes_only_names(value):
    with pytest.raises(ValueError, match="without a scheme, port or wildcard"):
        host_names(value)


async def test_every_port_checks_the_host(tmp_path):
    async with node_and_proxy(tmp_path, whitelist=("keys.example.org",)) as ports:
        for address in ports.all:
            for path in ("/metrics", "/version", "/status.json", "/keys.json", "/keys", "/v3/kv/range"):
                assert (await get(address, path, host="other.example.org")).status == 403, (address, path)
                assert (await get(address, path, host="keys.example.org")).status != 403, (address, path)
            assert (await get(address, "/health", host="balancer.example.org")).status == 200
        forwarded = {
            "host": "keys.example.org",
            "origin": "https://keys.example.org",
            "sec-fetch-site": "same-origin",
        }
        put = await get(ports.proxy, "/v3/kv/put", method="POST", body=b'{"key": "aw=="}', **forwarded)
        assert put.status == 200


@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_another_sites_put_changes_nothing(tmp_path, via):
    async with a_server(tmp_path, via) as (address, _):
        ask = {"method": "POST", "body": b'{"key": "aw=="}', "content-type": "text/plain"}
        refused = await get(address, "/v3/kv/put", **ask, origin="https://example.org")
        assert refused.status == 403
        assert '"count"' not in (await get(address, "/v3/kv/range", **ask)).text
        assert (await get(address, "/v3/kv/put", **ask, origin=f"http://{address}")).status == 200
        assert '"count":"1"' in (await get(address, "/v3/kv/range", **ask)).text
