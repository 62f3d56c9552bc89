"""A node, and a proxy in front of one, with ordinary etcd certificates that carry no raftd identity."""

import json
import ssl
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.hazmat.primitives.serialization import Encoding

from clientctl.client import Client
from tests.support.client_port import serving_by_tls
from tests.support.processes.commands import run, run_python
from tests.support.tls.certificates import SERVING
from tests.support.tls.client_ports import KEY, MASTERS, PORT_FLAGS, Port, programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa


async def may_do_everything(port: Port, name: str) -> None:
    """By gRPC, and by JSON what only administrators may."""
    async with Client([port.address], tls=port.tls(name)) as client:
        await client.put(b"k", b"v")
        assert (await client.get(b"k")).kvs[0].value == b"v"
    assert json.loads((await port.ask(name, "/v3/kv/range", {"key": KEY})).text)["count"] == "1"
    assert "hash" in json.loads((await port.ask(name, "/v3/maintenance/hash", {})).text)
    raised = await port.ask(name, "/v3/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"})
    assert raised.status == 200
    assert json.loads((await port.ask(name, "/health")).text)["health"] == "true"


@pytest.mark.sample("kubeadm-raftd", "cfssl-proxyd")
@programs
@pytest.mark.parametrize("tool", TOOLS)
async def test_a_client_by_the_same_ca_may_do_everything(tmp_path: Path, program: str, tool: str) -> None:
    made = EtcdCa(tmp_path, TOOLS[tool])
    made.issue("client", MASTERS)
    async with serving(program, made, ["--client-cert-auth"]) as port:
        await may_do_everything(port, "client")


@programs
async def test_invalid_client_certificates_are_refused(tmp_path: Path, program: str) -> None:
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    other = EtcdCa(tmp_path / "other", TOOLS["openssl"])
    other.issue("unknown", MASTERS)
    for ending in ("crt", "key"):
        (tmp_path / "other" / f"unknown.{ending}").rename(tmp_path / f"unknown.{ending}")
    made.issue("expired", MASTERS, start_days=-2, end_days=-1)
    made.issue("serving", {"CN": "n1"}, purposes=[SERVING])
    made.issue("node", MASTERS, uris=["raftd://t/node/n1"])
    made.issue("elsewhere", MASTERS, uris=["raftd://another/admin/root"])
    made.issue("misspelt", MASTERS, uris=["RAFTD://t/client/alice"])
    made.issue("limited", MASTERS, uris=["raftd://t/client/alice"])
    revoked = tmp_path / "revoked.crl"
    made.revoke(revoked, made.issue("revoked", MASTERS), encoding=Encoding.DER)
    async with serving(program, made, ["--client-crl-file", str(revoked)]) as port:
        for name in ("", "unknown", "expired", "serving"):
            with pytest.raises((trio.BrokenResourceError, ssl.SSLError)):
                await port.ask(name, "/health")
        for name in ("revoked", "node", "elsewhere", "misspelt"):
            assert (await port.ask(name, "/v3/kv/range", {"key": KEY})).status == 401, name
        assert (await port.ask("limited", "/v3/kv/range", {"key": KEY})).status == 200
        assert (await port.ask("limited", "/v3/maintenance/hash", {})).status == 403


@programs
async def test_without_certificates_of_clients(tmp_path: Path, program: str) -> None:
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    async with serving(program, made, flags=PORT_FLAGS[:2]) as port:
        await may_do_everything(port, "")


async def test_a_proxy_in_front_of_a_node_that_asks_for_no_certificate(tmp_path: Path) -> None:
    """The node does not know the proxy, and serves it as any other client."""
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue_server()
    made.issue("proxy", {"CN": "p1"}, uris=["raftd://t/proxy/p1"])
    made.issue("client", MASTERS)
    node = made.flags("server", *PORT_FLAGS[:2])
    proxy = [*made.flags("server", *PORT_FLAGS), *made.flags("proxy", "--cert", "--key", "--cacert")]
    async with serving_by_tls(tmp_path, "t", node, proxy) as (address, process):
        await may_do_everything(Port(address, process, made), "client")


@programs
async def test_new_certificate_files_take_effect_without_a_restart(tmp_path: Path, program: str) -> None:
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    client = made.issue("client", MASTERS)
    revoked = tmp_path / "revoked.crl"
    made.revoke(revoked)
    async with serving(program, made, ["--client-crl-file", str(revoked)]) as port:
        assert (await port.ask("client", "/v3/kv/range", {"key": KEY})).status == 200
        made.revoke(revoked, client)
        for reload in port.process.on_reload:
            await reload()
        assert (await port.ask("client", "/v3/kv/range", {"key": KEY})).status == 401


@pytest.mark.needs("etcdctl", "curl")
@pytest.mark.processes
@programs
async def test_stock_programs(tmp_path: Path, program: str) -> None:
    made = EtcdCa(tmp_path, TOOLS["kubeadm"])
    made.issue("client", MASTERS)
    async with serving(program, made, ["--client-cert-auth"]) as port:
        url = f"https://{port.address}"
        files = made.flags("client", "--cert", "--key", "--cacert")
        for ctl in (run, run_python):
            name = "etcdctl" if ctl is run else "clientctl"
            assert (await ctl(name, "--endpoints", url, *files, "put", "k", "v")).stdout == "OK\n"
            assert (await ctl(name, "--endpoints", url, *files, "get", "k")).stdout == "k\nv\n"
        asked = await run("curl", "--silent", *files, f"{url}/health")
        assert json.loads(asked.stdout)["health"] == "true"
        body = json.dumps({"key": KEY})
        asked = await run("curl", "--silent", *files, "--data", body, f"{url}/v3/kv/range")
        assert json.loads(asked.stdout)["count"] == "1"


@pytest.mark.processes
@programs
async def test_clientctl_explains_a_certificate_that_names_no_user(tmp_path: Path, program: str) -> None:
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    for name in ("root", "unknown"):
        made.issue(name, {"CN": name})
    async with serving(program, made, ["--client-cert-auth"]) as port:

        async def clientctl(name: str, command: str) -> Any:
            files = made.flags(name, "--cert", "--key", "--cacert")
            return await run_python("clientctl", f"--endpoints={port.address}", *files, *command.split())

        for command in ("user add root --no-password", "auth enable"):
            assert (await clientctl("root", command)).status == 0
        for command in ("put k v", "get k", "member list"):
            refused = await clientctl("unknown", command)
            error, hint = refused.stderr.splitlines()
            assert (refused.status, error) == (3, "Error: etcdserver: permission denied")
            assert "clientctl user add" in hint
