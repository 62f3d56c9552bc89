"""raftd and a real etcd get the same certificates and odd requests. They agree, or the manual says how they
differ."""

import os
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import trio

from clientctl.tls import Credentials, Tls, certificate_incompatibilities
from raftd.shared.errors import Status
from raftd.shared.transport.client.channel import connect as dial
from tests.e2e.processes.conformance.certificates import (
    LOOPBACK,
    OF_CLIENTS,
    OF_SERVERS,
    ROOT,
    TRUSTED,
    issue,
)
from tests.e2e.processes.conformance.odd_requests import REQUESTS, post
from tests.support.processes.commands import run_python
from tests.support.processes.real_etcd import free_ports
from tests.support.waiting import BOUND_S, block_until

pytestmark = pytest.mark.needs("kubernetes", "etcdctl")

DIFFERENCES = "".join(
    (Path(__file__).parents[4] / "docs" / page).read_text()
    for page in ("reference/etcd-api.md", "reference/limits.md", "guides/migrate.md")
)
ETCD = [str(Path(os.environ.get("KUBERNETES_PROGRAMS", "")) / "etcd")]
RAFTD = [sys.executable, "-m", "raftd"]
CLIENT = issue("client", ROOT)


def unverifying(kind, files):
    context = ssl.SSLContext(kind)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.load_cert_chain(*files)
    return context


class Running:
    def __init__(self, folder, port):
        self.folder, self.port = folder, port

    def serves(self, request, certificate=CLIENT):
        context = unverifying(ssl.PROTOCOL_TLS_CLIENT, certificate.write(self.folder / "client"))

        def connect(protocol="http/1.1", newest=ssl.TLSVersion.TLSv1_3, cipher="DEFAULT:@SECLEVEL=0"):
            context.set_alpn_protocols([protocol])
            context.set_ciphers(cipher)
            context.maximum_version = newest
            plain = opened.enter_context(socket.create_connection(("127.0.0.1", self.port), BOUND_S))
            return opened.enter_context(context.wrap_socket(plain, suppress_ragged_eofs=False))

        with ExitStack() as opened, suppress(ssl.SSLError, ConnectionError, EOFError):
            return request(connect)
        return False


@contextmanager
def both(folder, *flags, ready=post):
    """Yield a raftd and an etcd with the same flags."""
    (folder / "ca.crt").write_bytes(TRUSTED)
    certificate, key = issue("server", ROOT, LOOPBACK).write(folder / "server")
    with ExitStack() as stack:
        servers = []
        for name, program in (("raftd", RAFTD), ("etcd", ETCD)):
            port, peer_port = free_ports(2)
            client, peer = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
            argv = [
                *(*program, *flags, f"--data-dir={folder / name}", f"--trusted-ca-file={folder / 'ca.crt'}"),
                *(f"--cert-file={certificate}", f"--key-file={key}", f"--initial-cluster=default={peer}"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            ]
            log = stack.enter_context(open(folder / f"{name}.log", "wb"))
            stack.callback(stack.enter_context(subprocess.Popen(argv, stdout=log, stderr=log)).kill)
            servers.append(Running(folder, port))
        block_until(lambda: all(server.serves(ready) for server in servers))
        yield servers


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    suites = "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
    with both(tmp_path_factory.mktemp("both"), suites) as running:
        yield running


def check(case, verdict, ours, theirs):
    if verdict is None:
        assert ours != theirs
        assert case in DIFFERENCES
    else:
        assert (ours, theirs) == (verdict, verdict)


@pytest.mark.parametrize("case", REQUESTS)
def test_requests(servers, case):
    verdict, request = REQUESTS[case]
    check(case, verdict, *(server.serves(request) for server in servers))


@pytest.mark.parametrize("case", OF_CLIENTS)
def test_certificates_of_clients(servers, case, tmp_path):
    verdict, certificate = OF_CLIENTS[case]
    check(case, verdict, *(server.serves(post, certificate) for server in servers))
    tls = Tls(str(servers[0].folder / "ca.crt"), *certificate.write(tmp_path / "own"))
    if verdict is not False:
        try:
            Credentials(tls)
            complaints = certificate_incompatibilities(tls)
        except ValueError as refusal:
            complaints = [str(refusal)]
        assert [tls.cert in said and "reissue it" in said for said in complaints] == [True] * (not verdict)


@pytest.mark.parametrize("command", ["endpoint status", "member list", "lease list", "get k", "put k v"])
async def test_any_command_warns_of_a_certificate_that_only_etcd_accepts(servers, command, tmp_path):
    etcd, (certificate, key) = servers[1], OF_CLIENTS["without digitalSignature"][1].write(tmp_path / "own")
    (tmp_path / "ca.crt").write_bytes(TRUSTED)
    flags = f"--cacert={tmp_path / 'ca.crt'}", f"--cert={certificate}", f"--key={key}"
    ended = await run_python("clientctl", f"--endpoints=127.0.0.1:{etcd.port}", *flags, *command.split())
    assert (ended.status, ended.stderr.count("digitalSignature")) == (0, 1), ended.stderr


def test_a_server_warns_of_cas_of_one_name(servers):
    log = (servers[0].folder / "raftd.log").read_text()
    assert "ca.crt: several CAs are named CN=rotated" in log


@pytest.mark.parametrize("case", OF_SERVERS)
async def test_certificates_of_servers(case, tmp_path, monkeypatch):
    """The name of a Unix socket stands for the host, so that no DNS is needed."""
    verdict, certificate, host = OF_SERVERS[case]
    context = unverifying(ssl.PROTOCOL_TLS_SERVER, certificate.write(tmp_path / "server"))
    context.set_alpn_protocols(["h2"])
    (tmp_path / "ca.crt").write_bytes(TRUSTED)
    monkeypatch.chdir(tmp_path)
    endpoint = f"unixs://{host}:1"

    async def ours():
        async with dial(endpoint, credentials=Credentials(Tls("ca.crt")).present, isolated=True) as channel:
            with suppress(Status):
                await channel.ping()

    async def etcdctl():
        argv = ["etcdctl", "--endpoints", endpoint, "--cacert=ca.crt", f"--command-timeout={BOUND_S}s"]
        await trio.run_process([*argv, "get", "k"], check=False, capture_stderr=True)

    async def is_accepted_by(client):
        with trio.socket.socket(socket.AF_UNIX) as listening, trio.fail_after(BOUND_S):
            Path(f"{host}:1").unlink(missing_ok=True)
            await listening.bind(f"{host}:1")
            listening.listen()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client)
                with (await listening.accept())[0] as accepted:
                    stream = trio.SSLStream(trio.SocketStream(accepted), context, server_side=True)
                    try:
                        return bool(await stream.receive_some())
                    except trio.BrokenResourceError:
                        return False
                    finally:
                        nursery.cancel_scope.cancel()

    check(case, verdict, await is_accepted_by(ours), await is_accepted_by(etcdctl))


def by_tls_1_2(connect):
    return post(connect, newest=ssl.TLSVersion.TLSv1_2)


def by_tls_1_3(connect):
    return connect().version() == "TLSv1.3"


@pytest.mark.parametrize(
    ("flag", "allowed", "forbidden"),
    [
        ("--tls-min-version=TLS1.3", post, by_tls_1_2),
        ("--tls-max-version=TLS1.2", by_tls_1_2, by_tls_1_3),
        ("--enable-grpc-gateway=false", REQUESTS["close_notify"][1], post),
    ],
)
def test_flags_that_restrict_access(tmp_path, flag, allowed, forbidden):
    with both(tmp_path, flag, ready=allowed) as servers:
        assert [server.serves(forbidden) for server in servers] == [False, False]
