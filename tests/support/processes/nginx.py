"""The real nginx on the configurations in `deploy/nginx`, with this machine's paths and free ports put in."""

import shutil
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bench.clusters import process
from clientctl.tools.machines.raftd_python.nginx import SOURCE_NETWORK
from raftd.shared.ports import PortGuard
from tests.support.waiting import BOUND_S, block_until

CONFIGURATIONS = Path(__file__).parents[3] / "deploy" / "nginx"
PROXIES = ("127.0.0.1:23791", "127.0.0.1:23792")
"""The addresses of proxyd in the configurations."""
BEHIND_NGINX = ("--proxy-protocol-networks", SOURCE_NETWORK)
"""The flags of those proxyd."""
NGINX = pytest.param("nginx", marks=pytest.mark.needs("nginx"))
"""One more way to a cluster, beside its nodes and proxies."""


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


@contextmanager
def running_nginx(
    proxies: Sequence[str], configuration: str = "passthrough.conf", changes: Mapping[str, str] | None = None
) -> Iterator[Nginx]:
    """Run a configuration in front of two `proxies`, with further `changes`."""
    with closing(PortGuard()) as ports, TemporaryDirectory() as name:
        directory, port = Path(name), ports.take_free()
        nginx = Nginx(directory, f"127.0.0.1:{port}")
        # Loopback only, all that is written in `directory`, and limits that need no privilege.
        local = {
            **dict(zip(PROXIES, proxies, strict=True)),
            "listen 2379": f"listen {nginx.address}",
            "pid /run/nginx.pid": f"daemon off;\npid {directory}/nginx.pid",
            "/var/log/nginx": str(directory),
            "worker_rlimit_nofile 270336;": "",
            "worker_connections 270336": "worker_connections 512",
        }
        text = substituted((CONFIGURATIONS / configuration).read_text(), {**local, **(changes or {})})
        (directory / "nginx.conf").write_text(text)
        argv = [shutil.which("nginx") or "nginx", "-e", "stderr", "-c", str(directory / "nginx.conf")]
        child = process.start(argv, directory / "nginx.log")
        try:
            block_until(lambda: child.poll() is not None or _accepts(port))
            assert child.poll() is None, nginx.log
            yield nginx
        finally:
            child.terminate()
            child.wait(BOUND_S)


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
