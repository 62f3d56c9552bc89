"""A TLS listener with certificates of its own."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from clientctl.tools.certificates.ca import CertificateAuthority
from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.serving.transport.grpc_server import serve
from raftd.shared.pb import rpc_pb2
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import CLIENT_ROLES, Identity, Role
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.reloader import Certificates
from raftd.shared.transport.client.channel import connect
from tests.support.tls.certificates import (
    SERVING,
    Issued,
    ca_pem,
    issue,
    list_pem,
    period,
    write_files,
)
from tests.support.waiting import BOUND_S
from tests.unit.shared.service import UNARY, Host

PUT = rpc_pb2.PutRequest(key=b"do")


class Listener:
    """A listener for clients and proxies, with CAs of its own."""

    def __init__(self, directory: Path) -> None:
        self.servers = CertificateAuthority.make("servers", period())
        self.callers = CertificateAuthority.make("callers", period())
        self.host = Host()
        self.own = issue(self.servers, Role.NODE, "n1", purposes=(SERVING,))
        self.files = write_files(directory, self.own, ca_pem(self.callers), revoked=list_pem(self.callers))
        self.certificates = Certificates(self.files, [Usage.SERVING], lambda _: "")
        roles = (*CLIENT_ROLES, Role.PROXY)
        self.guard = Guard("clients", self.certificates, roles, RefusalLog())
        self.address = ""

    def credentials(self, issued: Issued | None) -> TlsCredentials:
        ca_bundle = ca_pem(self.servers)
        if issued is None:
            return TlsCredentials(ca_bundle=ca_bundle)
        return TlsCredentials(issued.chain_pem, issued.key_pem, ca_bundle)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:

            async def listen(task_status: trio.TaskStatus[list[int]]) -> None:
                await serve(["127.0.0.1:0"], self.host.services(), guard=self.guard, task_status=task_status)

            [port] = await nursery.start(listen)
            self.address = f"127.0.0.1:{port}"
            yield
            nursery.cancel_scope.cancel()

    async def renew_own_certificate(self) -> None:
        """This also makes the server check its clients' certificates now, not at the next poll."""
        renewed = issue(self.servers, Role.NODE, "n1", purposes=(SERVING,))
        write_files(self.files.key.parent, renewed, ca_pem(self.callers), revoked=list_pem(self.callers))
        await self.certificates.reload()

    async def put(self, issued: Issued | None, metadata: dict[str, str] | None = None) -> Identity | None:
        """Return the caller's identity as the handler sees it. Raises Status."""
        async with connect(self.address, credentials=self.credentials(issued), isolated=True) as channel:
            await channel.unary(UNARY, PUT, metadata=metadata, timeout=BOUND_S)
        identity = self.host.calls[-1].identity
        assert isinstance(identity, Identity | None)
        return identity
