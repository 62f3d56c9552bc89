"""JSON, health and metrics on the client ports of a real node and a real proxy, with certificates."""

import base64
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from bench.clusters.certificates import ADMIN, CLIENT, client_tls, make_certificates, node_flags, proxy_flags
from raftd.serving.process.daemon import Daemon
from raftd.shared import errors
from tests.support.client_port import serving_by_tls
from tests.support.http import Answer, get

pytestmark = pytest.mark.parametrize("program", ["raftd", "proxyd"])

HOSTS = ["127.0.0.1"]


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def lines(count: int) -> Callable[[str], bool]:
    return lambda text: text.count("\n") >= count


class Port:
    """The client port of one program."""

    def __init__(self, directory: Path, address: str, process: Daemon) -> None:
        self.address = address
        self.process = process
        self._directory = directory

    def shown(self, holder: str | None) -> ssl.SSLContext:
        """Return what a client with this certificate connects with."""
        files = client_tls(self._directory, holder or CLIENT)
        context = ssl.create_default_context(cafile=files.cacert)
        if holder is not None:
            context.load_cert_chain(files.cert, files.key)
        return context

    async def get(self, path: str, holder: str | None = CLIENT) -> Answer:
        return await get(self.address, path, tls=self.shown(holder))

    async def post(
        self,
        path: str,
        request: Any,
        holder: str | None = CLIENT,
        enough: Callable[[str], bool] = lambda text: False,
    ) -> Answer:
        body = json.dumps(request).encode()
        tls = self.shown(holder)
        return await get(self.address, path, method="POST", body=body, tls=tls, enough=enough)


@asynccontextmanager
async def serving(directory: Path, program: str) -> AsyncIterator[Port]:
    """A cluster of one node, and a proxy if that is the program."""
    await trio.to_thread.run_sync(make_certificates, directory, "t", {"n1": HOSTS}, {"p1": HOSTS})
    given = node_flags(directory, "n1"), proxy_flags(directory, "p1") if program == "proxyd" else None
    async with serving_by_tls(directory, "t", *given) as (address, process):
        yield Port(directory, address, process)


async def test_a_client_with_a_certificate_is_served(tmp_path: Path, program: str) -> None:
    async with serving(tmp_path, program) as port:
        assert (await port.post("/v3/kv/put", {"key": b64("k"), "value": b64("v")})).status == 200
        for version in ("v3", "v3beta", "v3alpha"):
            (kv,) = json.loads((await port.post(f"/{version}/kv/range", {"key": b64("k")})).text)["kvs"]
            assert kv["value"] == b64("v")
        assert (await port.post("/v2/kv/range", {"key": b64("k")})).status == 404
        health = await port.get("/health")
        assert (health.status, health.text) == (200, '{"health":"true","reason":""}')
        head = await get(port.address, "/health", method="HEAD", tls=port.shown(CLIENT))
        assert (head.status, head.text) == (200, "")
        version = json.loads((await port.get("/version")).text)["etcdserver"]
        assert version == json.loads((await port.post("/v3/maintenance/status", {})).text)["version"]
        assert (
            f"{'etcd_server' if program == 'raftd' else 'proxyd'}_has_leader 1"
            in (await port.get("/metrics")).text
        )
        assert "[+]linearizable_read ok" in (await port.get("/readyz?verbose")).text
        assert (await port.get("/livez/progress")).status == 200
        assert (await port.get("/")).status == (404 if program == "raftd" else 200)
        for path in ("/", "/health", "/metrics"):  # HAProxy's plain `option httpchk`
            assert (await get(port.address, path, method="OPTIONS", tls=port.shown(CLIENT))).status == 200
        page = await port.get("/status")
        if program == "proxyd":
            assert page.text.startswith("<!doctype html>")
            assert json.loads((await port.get("/status.json")).text)["leader"] == "n1"
        else:
            assert (page.status, "only proxyd serves this page" in page.text) == (404, True)


async def test_an_admins_method_is_refused_to_a_client(tmp_path: Path, program: str) -> None:
    """A proxy names the admin to the node, which would refuse the proxy itself."""
    async with serving(tmp_path, program) as port:
        refused = await port.post("/v3/maintenance/hash", {})
        assert (refused.status, json.loads(refused.text)["code"]) == (403, errors.PERMISSION_DENIED)
        alarm = await port.post("/v3/maintenance/alarm", {"action": "DEACTIVATE"})
        assert refused.headers["raftd-reason"] == alarm.headers["raftd-reason"] == "admin-needed"
        assert refused.headers["outcome"] == "not-done"
        for text in (refused.text, alarm.text):
            message = json.loads(text)["message"]
            assert message.startswith(
                "etcdserver: permission denied: this needs a certificate with the role admin"
            )
            assert message.endswith("clientctl certs issue --admin NAME")
        assert "hash" in json.loads((await port.post("/v3/maintenance/hash", {}, ADMIN)).text)


async def test_nobody_is_served_without_a_certificate(tmp_path: Path, program: str) -> None:
    async with serving(tmp_path, program) as port:
        for path in ("/health", "/version", "/metrics", "/status.json", "/v3/kv/range"):
            with pytest.raises(trio.BrokenResourceError):
                await port.get(path, None)


async def test_streams(tmp_path: Path, program: str) -> None:
    async with serving(tmp_path, program) as port:
        lease = json.loads((await port.post("/v3/lease/grant", {"TTL": 30})).text)["ID"]
        kept = await port.post("/v3/lease/keepalive", {"ID": lease})
        assert json.loads(kept.text)["result"]["TTL"] == "30"
        campaign = {"name": b64("e"), "lease": lease, "value": b64("me")}
        leader = json.loads((await port.post("/v3/election/campaign", campaign)).text)["leader"]
        observed = await port.post("/v3/election/observe", {"name": b64("e")}, enough=lines(1))
        assert json.loads(observed.text)["result"]["kv"]["key"] == leader["key"]
        watch = {"create_request": {"key": leader["key"], "start_revision": leader["rev"]}}
        created, events = (await port.post("/v3/watch", watch, enough=lines(2))).text.splitlines()
        assert json.loads(created)["result"]["created"] is True
        assert json.loads(events)["result"]["events"][0]["kv"]["value"] == b64("me")


@pytest.mark.slow
async def test_a_large_event(tmp_path: Path, program: str) -> None:
    """It comes in parts where it need not be copied."""
    async with serving(tmp_path, program) as port:
        value = b64("v" * 1_200_000)
        put = json.loads((await port.post("/v3/kv/put", {"key": b64("k"), "value": value})).text)
        watch = {"create_request": {"key": b64("k"), "start_revision": put["header"]["revision"]}}
        _, events = (await port.post("/v3/watch", watch, enough=lines(2))).text.splitlines()
        assert json.loads(events)["result"]["events"][0]["kv"]["value"] == value


async def test_a_stop_ends_streams(tmp_path: Path, program: str) -> None:
    async with serving(tmp_path, program) as port:

        def stop_after_a_line(text: str) -> bool:
            if lines(1)(text):
                port.process.shutdown_requested.set()
            return False

        watch = {"create_request": {"key": b64("k")}}
        ended = await port.post("/v3/watch", watch, enough=stop_after_a_line)
        created, error = ended.text.splitlines()
        assert json.loads(created)["result"]["created"] is True
        assert json.loads(error)["error"]["grpc_code"] == errors.UNAVAILABLE
