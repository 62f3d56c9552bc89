"""The real nginx on the configurations in `deploy/nginx`, with this machine's paths and free ports put in."""

import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from pathlib import Path

import trio

from bench.clusters import process
from clientctl.connection.link import WATCH, Link
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftd.shared.process.ports import PortGuard
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.stream import MessageStream
from tests.support.processes.cluster import LocalCluster
from tests.support.processes.commands import run
from tests.support.waiting import BOUND_S

KINDS = ("grpc.conf", "passthrough.conf")
PLAIN_PROXIES = {"grpc_pass grpcs://": "grpc_pass grpc://"}
CONFIGURATIONS = Path(__file__).parents[2] / "deploy" / "nginx"
NGINX = shutil.which("nginx") or "nginx"
PROXIES = ("127.0.0.1:23791", "127.0.0.1:23792")
"""The addresses of proxyd in the configurations."""


SHORT_DEFAULTS = {
    "http {": "http {\n"
    + "".join(
        f"    {name} 1s;\n"
        for name in (
            "client_body_timeout",
            "client_header_timeout",
            "send_timeout",
            "lingering_timeout",
            "keepalive_timeout",
            "grpc_read_timeout",
            "grpc_send_timeout",
        )
    )
}
"""A change to `grpc.conf` by which nginx's own defaults, 60 s and more, are a second: what the server's block
does not say shows at once."""


class Nginx:
    """A running nginx. `address` is where clients come in; `log` is what it has complained about."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory = directory
        self.address = address

    @property
    def log(self) -> str:
        return (self.directory / "nginx.log").read_text()


def substituted(text: str, changes: Mapping[str, str]) -> str:
    """`text` with each key replaced by its value. What is not there is a bug in the test."""
    for old, new in changes.items():
        assert old in text, f"the configuration says nowhere: {old}"
        text = text.replace(old, new)
    return text


@asynccontextmanager
async def running_nginx(
    directory: Path,
    configuration: str,
    proxies: Sequence[str],
    certificates: Path,
    changes: Mapping[str, str] | None = None,
) -> AsyncIterator[Nginx]:
    """`configuration` ("grpc.conf", "passthrough.conf") in front of two `proxies`, with further `changes`."""
    assert len(proxies) == len(PROXIES)
    directory.mkdir(parents=True, exist_ok=True)
    with closing(PortGuard()) as ports:
        address = f"127.0.0.1:{ports.take_free()}"
        # Loopback only, all that is written in `directory`, and limits that need no privilege.
        local = {
            **dict(zip(PROXIES, proxies, strict=True)),
            "listen 2379": f"listen {address}",
            "pid /run/nginx.pid": f"daemon off;\npid {directory}/nginx.pid",
            "/var/log/nginx": str(directory),
            "worker_rlimit_nofile 65536;": "",
            "worker_connections 16384": "worker_connections 512",
            "worker_processes auto": "worker_processes 2",
        }
        text = substituted((CONFIGURATIONS / configuration).read_text(), local)
        text = substituted(text.replace("/etc/raftd/tls", str(certificates)), changes or {})
        (directory / "nginx.conf").write_text(text)
        log = directory / "nginx.log"
        argv = [NGINX, "-e", str(log), "-c", str(directory / "nginx.conf")]
        tested = await run(*argv, "-t")
        assert tested.status == 0, tested.stderr
        child = process.start(argv, log)
        try:
            with trio.fail_after(BOUND_S):
                while not _accepts(address):
                    assert child.poll() is None, log.read_text()
                    await trio.sleep(0.02)
            yield Nginx(directory, address)
        finally:
            await process.stop(child, BOUND_S)


def _accepts(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def make_certificates(directory: Path) -> None:
    """CA, certificate and key of servers and of clients."""

    def make(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)

    new = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2")
    for name in ("server", "client"):
        authority = f"{name}-ca"
        make(
            "req", "-x509", *new, "-keyout", f"{authority}.key", "-out", f"{authority}.crt", "-subj", "/CN=x"
        )
        make("req", *new, "-keyout", f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}")
        (directory / "names").write_text("subjectAltName=IP:127.0.0.1,DNS:proxyd")
        ca = ("-CA", f"{authority}.crt", "-CAkey", f"{authority}.key", "-CAcreateserial", "-extfile", "names")
        make("x509", "-req", "-in", f"{name}.csr", *ca, "-days", "2", "-out", f"{name}.crt")


class Front:
    """One of the configurations before given proxies, and how clients call it."""

    def __init__(self, kind: str, certificates: Path, directory: Path) -> None:
        self.kind = kind
        self.has_tls = kind == "grpc.conf"
        self.certificates = certificates
        self._directory = directory

    def running(
        self, proxies: list[str], changes: Mapping[str, str] | None = None, name: str = "nginx"
    ) -> AbstractAsyncContextManager[Nginx]:
        plain = PLAIN_PROXIES if self.has_tls else {}
        return running_nginx(
            self._directory / name, self.kind, proxies, self.certificates, {**plain, **(changes or {})}
        )

    def dial(self, address: str) -> AbstractAsyncContextManager[Link]:
        return connect(address, credentials=self._shown(), isolated=True)

    def _shown(self) -> TlsCredentials | None:
        if not self.has_tls:
            return None
        names = ("client.crt", "client.key", "server-ca.crt")
        return TlsCredentials(*((self.certificates / name).read_bytes() for name in names))

    def etcdctl(self, nginx: Nginx) -> list[str]:
        if not self.has_tls:
            return ["etcdctl", "--endpoints", nginx.address]
        directory = self.certificates
        return [
            *("etcdctl", "--endpoints", f"https://{nginx.address}", "--cacert", f"{directory}/server-ca.crt"),
            *("--cert", f"{directory}/client.crt", "--key", f"{directory}/client.key"),
        ]


def both(cluster: LocalCluster) -> list[str]:
    return [cluster.address("p1"), cluster.address("p2")]


@asynccontextmanager
async def watching(link: Link, key: bytes) -> AsyncIterator[MessageStream]:
    async with link.stream(WATCH["Watch"]) as stream:
        await stream.send(WatchRequest(create_request=WatchCreateRequest(key=key)))
        created: list[WatchResponse] = await stream.receive_all()
        assert created[0].created
        yield stream
