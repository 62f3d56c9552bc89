"""Kubernetes' API server and controller manager, started on some etcd servers, and requests to them.

The programs are those in the folder that KUBERNETES_PROGRAMS names.
"""

import json
import os
import ssl
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from cryptography.hazmat.primitives import serialization

from bench.clusters import process
from clientctl.tls import Tls
from raftd.shared.ports import PortGuard
from tests.support.http import get
from tests.support.tls.etcd_certificates import PEM, TOOLS
from tests.support.waiting import BOUND_S

PROGRAMS = Path(os.environ.get("KUBERNETES_PROGRAMS", ""))
TOKEN = "token-of-the-tests"
READY_RETRY_S = 0.2
TOO_MANY_REQUESTS = 429


class Refused(Exception):
    """An answer of the API server that is no success."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(status, text)
        self.status = status
        self.is_broken = status == 500 and ("code = Unavailable" in text or "request timed out" in text)
        """True if the server that was doing it has gone, or was frozen."""


class ControlPlane:
    """`etcd_servers` are URLs; with https:// `tls` has the files for them."""

    def __init__(self, directory: Path, etcd_servers: Sequence[str], tls: Tls | None = None) -> None:
        self._directory = directory
        self._etcd = [f"--etcd-servers={','.join(etcd_servers)}"]
        if tls is not None:
            files = {"cafile": tls.cacert, "certfile": tls.cert, "keyfile": tls.key}
            self._etcd += [f"--etcd-{name}={path}" for name, path in files.items()]
        self._ports = PortGuard()
        self._port, self._controllers_port = self._ports.take_free(), self._ports.take_free()
        self.address = f"127.0.0.1:{self._port}"

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Return the answer's JSON, later if the server wants that. Raises Refused."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with trio.fail_after(BOUND_S):
            while True:
                answer = await get(
                    self.address,
                    path,
                    method=method,
                    body=b"" if body is None else json.dumps(body).encode(),
                    tls=_without_checks(),
                    authorization=f"Bearer {TOKEN}",
                    **{"content-type": kind},
                )
                if answer.status != TOO_MANY_REQUESTS:
                    break
                await trio.sleep(READY_RETRY_S)
        if answer.status >= 300:
            raise Refused(answer.status, answer.text)
        return json.loads(answer.text) if answer.content_type.startswith("application/json") else answer.text

    @asynccontextmanager
    async def running(self, *, controllers: bool = True, flags: Sequence[str] = ()) -> AsyncIterator[None]:
        """Run both programs, or the API server alone; `flags` are for that."""
        programs = [[str(PROGRAMS / "kube-apiserver"), *self._api_server_flags(), *flags]]
        if controllers:
            programs.append([str(PROGRAMS / "kube-controller-manager"), *self._controllers_flags()])
        started = []
        try:
            for argv in programs:
                started.append(process.start(argv, self._directory / f"{Path(argv[0]).name}.log"))
                if len(started) == 1:
                    await self._until_ready(started[0])
            yield
        finally:
            for program in reversed(started):
                await process.stop(program, BOUND_S)
            self._ports.close()

    async def _until_ready(self, api_server: subprocess.Popen[bytes]) -> None:
        with trio.fail_after(BOUND_S):
            while True:
                assert api_server.poll() is None, "the API server has ended; see its log"
                try:
                    await self.ask("GET", "/readyz")
                    return
                except OSError, Refused, trio.BrokenResourceError:
                    await trio.sleep(READY_RETRY_S)

    def _api_server_flags(self) -> list[str]:
        self._directory.mkdir(parents=True, exist_ok=True)
        (self._directory / "tokens").write_text(f'{TOKEN},admin,1,"system:masters"\n')
        key = TOOLS["kubeadm"].make_key()
        form = serialization.PrivateFormat.TraditionalOpenSSL
        (self._directory / "sa.key").write_bytes(key.private_bytes(PEM, form, serialization.NoEncryption()))
        public = key.public_key().public_bytes(PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
        (self._directory / "sa.pub").write_bytes(public)
        return [
            *self._etcd,
            *(f"--secure-port={self._port}", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"),
            f"--cert-dir={self._directory / 'certificates'}",
            "--service-account-issuer=https://127.0.0.1",
            f"--service-account-key-file={self._directory / 'sa.pub'}",
            f"--service-account-signing-key-file={self._directory / 'sa.key'}",
            f"--token-auth-file={self._directory / 'tokens'}",
            *("--authorization-mode=RBAC", "--service-cluster-ip-range=10.96.0.0/16"),
            "--external-hostname=127.0.0.1",
        ]

    def _controllers_flags(self) -> list[str]:
        access = self._directory / "kubeconfig"
        cluster = {"server": f"https://{self.address}", "insecure-skip-tls-verify": True}
        access.write_text(
            json.dumps(
                {
                    "clusters": [{"name": "it", "cluster": cluster}],
                    "users": [{"name": "admin", "user": {"token": TOKEN}}],
                    "contexts": [{"name": "it", "context": {"cluster": "it", "user": "admin"}}],
                    "current-context": "it",
                }
            )
        )
        return [
            f"--kubeconfig={access}",
            *(f"--secure-port={self._controllers_port}", "--bind-address=127.0.0.1"),
            f"--cert-dir={self._directory / 'certificates'}",
            f"--service-account-private-key-file={self._directory / 'sa.key'}",
            *("--kube-api-qps=200", "--kube-api-burst=400"),
        ]


def _without_checks() -> ssl.SSLContext:
    """The API server makes a certificate for itself."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
