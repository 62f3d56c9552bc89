"""Starts Debian's etcd as a process of its own, and runs the tools that talk to it."""

import atexit
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from unittest import mock

import pytest

from clientctl.client import Client
from clientctl.main import run
from raftd.shared.ports import PortGuard
from tests.support.waiting import BOUND_S

NEEDS_ETCD = pytest.mark.needs("etcd", "etcdctl")


@dataclass
class Etcd:
    """A running etcd and a tool that talks to it."""

    endpoint: str
    tool: Sequence[str]
    environment: dict[str, str]

    def __call__(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [*self.tool, *arguments], input=stdin, capture_output=True, env=self.environment, check=False
        )


class Clientctl(Etcd):
    """Runs clientctl in this process, because Python takes longer to start than a command takes."""

    def __call__(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        with ExitStack() as undo:
            files = [undo.enter_context(TemporaryFile()) for _ in range(3)]
            files[0].write(stdin)
            files[0].seek(0)
            undo.enter_context(mock.patch.dict(os.environ, self.environment, clear=True))
            for number, (name, mode) in enumerate((("stdin", "r"), ("stdout", "w"), ("stderr", "w"))):
                kept = os.dup(number)
                undo.callback(os.close, kept)
                undo.callback(os.dup2, kept, number)
                os.dup2(files[number].fileno(), number)
                stream = undo.enter_context(open(number, mode, closefd=False))
                undo.enter_context(mock.patch.object(sys, name, stream))
            status = run(arguments)
            sys.stdout.flush()
            sys.stderr.flush()
            outputs = []
            for file in files[1:]:
                file.seek(0)
                outputs.append(file.read())
        return subprocess.CompletedProcess(arguments, status, *outputs)


def free_ports(count: int) -> list[int]:
    """Return ports that stay reserved while this process runs, so that nobody takes one from a server that is
    starting or down."""
    guard = PortGuard()
    atexit.register(guard.close)
    return [guard.take_free() for _ in range(count)]


def start_etcd(directory: Path, ports: Sequence[int] = ()) -> tuple[subprocess.Popen[bytes], str]:
    """Start an etcd on `ports` (for clients and for peers) or on free ones. The directory may be a used
    one."""
    client, peer = (f"http://127.0.0.1:{port}" for port in ports or free_ports(2))
    log = open(directory / "log", "ab")  # noqa: SIM115
    process = subprocess.Popen(
        [
            "etcd",
            "--bcrypt-cost=4",
            f"--data-dir={directory / 'data'}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        ],
        stdout=log,
        stderr=log,
    )
    log.close()
    return process, client.removeprefix("http://")


async def until_it_serves(endpoint: str) -> None:
    async with Client([endpoint], timeout=BOUND_S) as client:
        await client.get("health")


def normalised(value: Any) -> Any:
    """Replace the values that differ between any two clusters."""
    if isinstance(value, dict):
        return {
            name: normalised(found)
            for name, found in value.items()
            if name not in ("cluster_id", "member_id")
        }
    return [normalised(found) for found in value] if isinstance(value, list) else value
