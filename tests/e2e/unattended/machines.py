"""The machines of the year, as `clientctl setup` configures them, and the timer that renews certificates."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import trio

from bench.clusters import process
from bench.clusters.netns import HUB_ADDRESS, Network, run_tool
from clientctl.client import Client
from clientctl.main import run
from clientctl.tls import Tls
from clientctl.tools.certificates.issuing import CertificateDirectory
from tests.support.programs import environment_of, installed_packages
from tests.support.waiting import BOUND_S

NODES, PROXIES = ("n1", "n2", "n3"), ("p1", "p2")
DISK_BYTES = 80 << 20
CERTIFICATE_S = 12
RENEWAL_S = 2.0
DAYS = CERTIFICATE_S / 86_400
NODE_FLAGS = ("--auto-replace-after=2s", "--auto-defrag-after=5s", "--election-timeout=1000")


class Program:
    """A service. `log` has the output of all its runs."""

    def __init__(self, folder: Path, name: str, prefix: tuple[str, ...], *arguments: object) -> None:
        self.name, self.log = name, folder / f"{name}.log"
        variables = environment_of(packages) if (packages := installed_packages()) else {}
        self._prefix = (*prefix, shutil.which("env"), *(f"{key}={value}" for key, value in variables.items()))
        self._argv = (sys.executable, "-m", "tests.e2e.unattended.shortened", *map(str, arguments))
        self.child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.child = process.start(self._argv, self.log, prefix=self._prefix)

    def kill(self) -> None:
        if self.child is not None:
            self.child.kill()
            self.child.wait()

    def count(self, event: str) -> int:
        return self.log.read_text().count(json.dumps(event)[1:-1])

    def usage(self) -> tuple[int, int]:
        """Return its memory without mapped files, in bytes, and the number of its descriptors."""
        assert self.child.poll() is None, f"{self.name} has exited; see {self.log}"
        status = Path(f"/proc/{self.child.pid}/status").read_text()
        return int(re.search(r"RssAnon:\s+(\d+)", status)[1]) << 10, len(
            os.listdir(f"/proc/{self.child.pid}/fd")
        )


class Site:
    def __init__(self, network: Network, folder: Path) -> None:
        self.folder, self.certs, self.backup = folder, folder / "certs", folder / "backup"
        self.hosts = {name: network.address(number) for number, name in enumerate((*NODES, *PROXIES), 1)}
        flags = [f"--{'node' if it in NODES else 'proxy'}={it}={host}" for it, host in self.hosts.items()]
        assert (
            run(["setup", f"--dir={self.certs}", f"--days={DAYS}", f"--client=app={HUB_ADDRESS}", *flags])
            == 0
        )
        self.servers: dict[str, Program] = {}
        for name, prefix in zip(self.hosts, network.prefixes.values(), strict=True):
            file = self.certs / name / (f"{name}.toml" if name in NODES else "proxyd.toml")
            text = file.read_text().replace("/etc/raftd/tls", str(file.parent))
            # Without a retention, only the shortage of space compacts.
            file.write_text(re.sub("auto-compaction-retention.*", "", text))
            arguments = ["proxyd"]
            if name in NODES:
                self.disk(name).mkdir()
                run_tool(
                    "mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", name, str(self.disk(name))
                )
                arguments = ["raftd", f"--name={name}", f"--data-dir={self.disk(name)}/data", *NODE_FLAGS]
            self.servers[name] = Program(folder, name, prefix, *arguments, f"--config-file={file}")
        operator_flag = f"--config-file={self.certs}/root/clientctl.toml"
        self.uploader = Program(
            folder, "backup", (), "clientctl", operator_flag, "backup", "run", self.backup
        )
        self.programs = [*self.servers.values(), self.uploader]

    def disk(self, name: str) -> Path:
        return self.folder / f"{name}.disk"

    def client(self, holder: str, *proxies: str) -> Client:
        tls = Tls(*(str(self.certs / holder / it) for it in ("server-ca.crt", "client.crt", "client.key")))
        return Client([f"{self.hosts[it]}:5379" for it in proxies or PROXIES], tls=tls, timeout=BOUND_S)

    async def renew(self) -> None:
        """Do what raftd-renewal.timer does, until cancelled. The servers read the folders in place."""
        certificates = CertificateDirectory(self.certs)
        while True:
            for folder in certificates.folders():
                await trio.to_thread.run_sync(certificates.extend, folder, DAYS)
            await trio.sleep(RENEWAL_S)
