"""A node listens where etcd's flags tell it to."""

import ssl
from contextlib import asynccontextmanager

import pytest
import trio

from clientctl import Client
from raftd.lifecycle import startup
from raftd.shared.process.ports import PortGuard
from tests.node.lifecycle.test_options import configured
from tests.node.serving import BOUND_S, Process
from tests.shared.certificates import CALLING, SERVING
from tests.shared.etcd_certificates import TOOLS, EtcdAuthority
from tests.shared.http import get


@pytest.fixture
def addresses():
    ports = PortGuard()
    yield [f"127.0.0.1:{ports.take_free()}" for _ in range(3)]
    ports.close()


@asynccontextmanager
async def lone_node(directory, *flags):
    process = Process()
    configuration = configured(
        f"--data-dir={directory}/data", "--listen-peer-urls=http://127.0.0.1:0", *flags
    )
    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(startup.run, configuration, process)
            await process.is_ready.wait()
            yield
            process.shutdown_requested.set()


async def test_a_lone_member_may_advertise_port_zero(tmp_path, monkeypatch):
    """Kubernetes' integration tests start etcd like this."""
    monkeypatch.chdir(tmp_path)
    flags = ("--listen-client-urls=unix://socket", "--advertise-client-urls=http://127.0.0.1:0")
    async with lone_node(tmp_path, *flags), Client(["unix://socket"], timeout=BOUND_S) as client:
        assert (await client.put("k", "v")).header.revision == 2


def test_metrics_may_be_served_to_other_machines():
    assert configured("--listen-metrics-urls=http://0.0.0.0:2381").listen_metrics_urls


async def test_only_https_metrics_need_a_client_certificate(tmp_path, addresses):
    clients, plain, secure = addresses
    authority = EtcdAuthority(tmp_path / "pki", TOOLS["cfssl"])
    authority.issue("any", {"CN": "any"}, hosts=["127.0.0.1"], purposes=(SERVING, CALLING))
    certificate, key = authority.directory / "any.crt", authority.directory / "any.key"
    async with lone_node(
        tmp_path,
        *(f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={authority.path}"),
        f"--listen-client-urls=https://{clients}",
        f"--listen-metrics-urls=http://{plain},https://{secure}",
    ):
        assert (await get(plain, "/livez")).status == 200
        tls = ssl.create_default_context(cafile=authority.path)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        with pytest.raises(trio.BrokenResourceError):
            await get(secure, "/metrics", tls=tls)
        tls.load_cert_chain(certificate, key)
        assert "etcd_server_has_leader" in (await get(secure, "/metrics", tls=tls)).text
