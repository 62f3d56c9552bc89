"""Both configurations of nginx, and how clients call them."""

import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from clientctl.connection.link import WATCH, Link
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.stream import MessageStream
from tests.support.processes.cluster import LocalCluster
from tests.support.processes.nginx import Nginx, running_nginx

KINDS = ("grpc.conf", "passthrough.conf")
PLAIN_PROXIES = {"grpc_pass grpcs://": "grpc_pass grpc://"}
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


def make_certificates(directory: Path) -> None:
    """CA, certificate and key of servers and of clients."""

    def make(*arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=directory, check=True, capture_output=True)

    new = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2")
    for name in ("server", "client"):
        stem = f"{name}-ca"
        make("req", "-x509", *new, "-keyout", f"{stem}.key", "-out", f"{stem}.crt", "-subj", "/CN=x")
        make("req", *new, "-keyout", f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}")
        (directory / "names").write_text("subjectAltName=IP:127.0.0.1,DNS:proxyd")
        ca = ("-CA", f"{stem}.crt", "-CAkey", f"{stem}.key", "-CAcreateserial", "-extfile", "names")
        make("x509", "-req", "-in", f"{name}.csr", *ca, "-days", "2", "-out", f"{name}.crt")


class Front:
    """One of the configurations before given proxies, and how clients call it."""

    def __init__(self, kind: str, certificates: Path) -> None:
        self.kind = kind
        self.has_tls = kind == "grpc.conf"
        self.certificates = certificates

    @asynccontextmanager
    async def running(
        self, proxies: list[str], changes: Mapping[str, str] | None = None
    ) -> AsyncIterator[Nginx]:
        own = {**PLAIN_PROXIES, "/etc/raftd/tls": str(self.certificates)} if self.has_tls else {}
        with running_nginx(proxies, self.kind, {**own, **(changes or {})}) as nginx:
            yield nginx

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
