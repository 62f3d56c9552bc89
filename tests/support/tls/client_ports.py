"""The client port of a node or a proxy, secured with ordinary etcd certificates."""

import base64
import json
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from clientctl.tls import Tls
from raftd.serving.process.daemon import Daemon
from tests.support.client_port import serving_by_tls
from tests.support.http import Answer, get
from tests.support.tls.etcd_certificates import EtcdCa

PORT_FLAGS = ("--cert-file", "--key-file", "--trusted-ca-file")
KEY = base64.b64encode(b"k").decode()
MASTERS = {"O": "system:masters", "CN": "kube-apiserver-etcd-client"}
programs = pytest.mark.parametrize("program", ["raftd", "proxyd"])


@dataclass(frozen=True)
class Port:
    """A client port. `made` has the certificates of its clients."""

    address: str
    process: Daemon
    made: EtcdCa

    def tls(self, name: str) -> Tls:
        """Return the files that a client with this certificate gives; without a name it has none."""
        cert, key = (str(self.made.directory / f"{name}.{ending}") for ending in ("crt", "key"))
        return Tls(str(self.made.path), cert, key) if name else Tls(str(self.made.path))

    def context(self, name: str) -> ssl.SSLContext:
        """Return the same for HTTP/1.1."""
        files = self.tls(name)
        context = ssl.create_default_context(cafile=files.cacert)
        # The default from Python 3.13 on refuses certificates without key identifiers, which etcd accepts.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if name:
            context.load_cert_chain(files.cert, files.key)
        return context

    async def ask(self, name: str, path: str, request: Any = None) -> Answer:
        context = self.context(name)
        if request is None:
            return await get(self.address, path, tls=context)
        return await get(self.address, path, method="POST", body=json.dumps(request).encode(), tls=context)


@asynccontextmanager
async def serving(
    program: str, made: EtcdCa, more: Sequence[str] = (), flags: Sequence[str] = PORT_FLAGS
) -> AsyncIterator[Port]:
    """Start the node with a certificate of `made`, and the proxy, which the node knows by its name."""
    made.issue_server()
    node = made.flags("server", *flags)
    proxy = None
    if program == "proxyd":
        made.issue("proxy", {"CN": "root"}, uris=["raftd://t/proxy/p1"])
        node, proxy = made.flags("server", *PORT_FLAGS), [*node, *more]
        proxy += made.flags("proxy", "--cert", "--key", "--cacert")
    else:
        node += more
    async with serving_by_tls(made.directory, "t", node, proxy) as (address, process):
        yield Port(address, process, made)
