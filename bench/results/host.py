"""Describes a run's environment: machine, versions and commit. Every document includes it, so that its
figures can be interpreted."""

import os
import platform
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from bench.model.common import Host
from raftd.shared.settings.installed_version import installed_version

_DISTRIBUTIONS = ("raftd", "grpcio", "protobuf", "trio", "lmdb", "msgpack")


def host() -> Host:
    return {
        "name": platform.node(),
        "cores": len(os.sched_getaffinity(0)),
        "cpu": _first_value("/proc/cpuinfo", "model name") or platform.machine(),
        "memory_bytes": _memory_bytes(),
        "kernel": platform.release(),
        "load_average": list(os.getloadavg()),
    }


def versions() -> dict[str, str]:
    known = {"python": platform.python_version()}
    for name in _DISTRIBUTIONS:
        try:
            known[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            known[name] = "unknown"
    return known | {"raftd": installed_version()} if known["raftd"] != "unknown" else known


def commit() -> str | None:
    """Return the commit of the checkout that this program runs from, with `+` if it has local changes. None
    for an installed package."""
    root = Path(__file__).parents[2]
    try:
        done = subprocess.run(
            ["git", "-C", str(root), "describe", "--always", "--abbrev=12", "--exclude=*", "--dirty=+"],
            capture_output=True,
            text=True,
            check=False,
            timeout=10,
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    return done.stdout.strip() or None


def command_line() -> list[str]:
    """Return this process's command, without the password of --user."""
    arguments = sys.argv[1:]
    for number, argument in enumerate(arguments):
        # `sys.argv` is longer by one, so `sys.argv[number]` is the argument before this one.
        if argument.startswith("--user=") or sys.argv[number] == "--user":
            arguments[number] = argument.partition(":")[0]
    return ["raftd-bench", *arguments]


def _memory_bytes() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _first_value(path: str, key: str) -> str | None:
    try:
        for line in Path(path).read_text().splitlines():
            name, separator, rest = line.partition(":")
            if separator and name.strip() == key:
                return rest.strip()
    except OSError:
        return None
    return None
