"""Plans a local three-node etcd to compare raftd with. `bench.clusters.local` starts it."""

import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.clusters.certificates import client_tls, node_flags
from bench.clusters.cluster_under_test import ClusterFailed
from bench.clusters.records import ClusterRecord, NodeRecord
from raftd.shared.ports import PortGuard

NODES = 3
VERSION_TIMEOUT_S = 10.0
_NAME: Final = re.compile(r"etcd(?:-?v?(\d(?:\.?\d+)*))?")


def find() -> str:
    """Return the path of the newest etcd on the PATH, which may be named etcd, etcd-3.6.8 or etcd36. Raises
    ClusterFailed with installation advice if there is none."""
    found = [
        str(path)
        for folder in os.get_exec_path()
        for path in sorted(Path(folder).glob("etcd*"))
        if _NAME.fullmatch(path.name) and os.access(path, os.X_OK) and path.is_file()
    ]
    if not found:
        raise ClusterFailed(
            "etcd is not on the PATH; on Debian and Ubuntu, run: sudo apt-get install etcd-server"
        )
    # A single candidate need not report its version. On a tie the first wins, as in a shell.
    return found[0] if len(found) == 1 else max(found, key=_version_numbers)


def version(binary: str) -> str:
    """Return the version that the binary reports, or else the one in its name. Raises ClusterFailed."""
    try:
        done = subprocess.run(
            [binary, "--version"], capture_output=True, text=True, check=False, timeout=VERSION_TIMEOUT_S
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise ClusterFailed(f"cannot run {binary}: {error}") from None
    if reported := re.search(r"etcd Version: (.+)", done.stdout):
        return reported[1]
    named = _NAME.fullmatch(Path(binary).name)
    if named is None or not named[1]:
        raise ClusterFailed(f"{binary} did not report its version")
    # A name such as etcd36 stands for version 3.6.
    return named[1] if "." in named[1] else ".".join(named[1])


def _version_numbers(binary: str) -> tuple[int, ...]:
    try:
        return tuple(map(int, re.findall(r"\d+", version(binary))))
    except ClusterFailed:
        return ()


def plan(
    binary: str, directory: Path, flags: Sequence[str], guard: PortGuard, certificates: Path | None = None
) -> ClusterRecord:
    """Return the cluster's processes, with etcd's defaults plus `flags`. Pids are 0 until it is started. With
    `certificates`, they use mutual TLS, with the certificates of our cluster in that directory."""
    scheme = "http" if certificates is None else "https"
    if certificates is not None:
        flags = (*node_flags(certificates, "n1"), "--client-cert-auth", "--peer-client-cert-auth", *flags)
    ports = [(guard.take_free(), guard.take_free()) for _ in range(NODES)]
    peers = ",".join(f"e{i}={scheme}://127.0.0.1:{peer}" for i, (_, peer) in enumerate(ports, 1))
    return ClusterRecord(
        nodes=tuple(
            _node(binary, directory, f"e{i}", pair, scheme, peers, flags) for i, pair in enumerate(ports, 1)
        ),
        proxies=(),
        tls=None if certificates is None else client_tls(certificates),
    )


def _node(
    binary: str,
    directory: Path,
    name: str,
    ports: tuple[int, int],
    scheme: str,
    peers: str,
    flags: Sequence[str],
) -> NodeRecord:
    client_url, peer_url = (f"{scheme}://127.0.0.1:{port}" for port in ports)
    return NodeRecord(
        name=name,
        pid=0,
        client_url=client_url,
        peer_url=peer_url,
        data_dir=str(directory / name),
        log=str(directory / f"{name}.log"),
        argv=(
            *(binary, "--name", name, "--data-dir", str(directory / name)),
            *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
            *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
            *("--initial-cluster", peers, "--initial-cluster-state", "new"),
            *flags,
        ),
    )
