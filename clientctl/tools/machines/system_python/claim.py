"""Tracks which cluster this machine belongs to, which is its *claim*, and which run of `deliver` may change
it now. Functions may raise Refused or OSError."""

from __future__ import annotations

import fcntl
import os
import time
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python.host import has_data, read_text, write_text
from clientctl.tools.machines.system_python.session import hang_up_after, hung_up, progress, root

MANIFEST_FILE: Final = "/etc/raftd/delivered/edition.json"
LAST_SEEN_PATH: Final = "/etc/raftd/delivered/last-seen.json"
LOCK_FILE: Final = "/run/raftd-delivery.lock"
LOCK_POLL_S: Final = 0.2
SILENCE_MAX_S: Final = 45.0


class Claim(TypedDict):
    """What a machine has on record about its cluster. All fields are empty on a new machine."""

    identity: str
    """NAME of CLUSTER."""
    manifest: str
    """The text of `MANIFEST_FILE`."""
    ca_bundle: str
    """All CA certificates that the machine trusts, in PEM."""
    has_data: bool
    last_seen: str
    """The text at `LAST_SEEN_PATH`."""


def read(name: str) -> Claim:
    """Return this machine's claim. `has_data` refers to the data directory of the node `name`."""
    configuration = Path(f"{root()}/etc/raftd")
    ca_files = (configuration / f"tls/{kind}-ca.crt" for kind in ("client", "peer", "server"))
    return Claim(
        identity=read_text(configuration / "delivered/identity") or "",
        manifest=read_text(Path(root() + MANIFEST_FILE)) or "",
        ca_bundle="".join(read_text(path) or "" for path in ca_files),
        has_data=has_data(Path(f"{root()}/var/lib/raftd/{name}")),
        last_seen=read_text(Path(root() + LAST_SEEN_PATH)) or "",
    )


def read_files(directory: str, patterns: list[str]) -> dict[str, str]:
    """Return the texts of the matching files, by their paths within the directory."""
    top = Path(root() + directory)
    paths = (path for pattern in patterns for path in top.glob(pattern) if path.is_file())
    return {str(path.relative_to(top)): read_text(path) or "" for path in paths}


def record(manifest: str) -> None:
    write_text(Path(root() + MANIFEST_FILE), manifest)


def record_last_seen(text: str) -> None:
    write_text(Path(root() + LAST_SEEN_PATH), text)


def lock(holder: str, wait_s: float, silence_s: float = SILENCE_MAX_S) -> str:
    """Keep other deliveries out until this connection and its calls have ended. From now on, `silence_s`
    without a heartbeat ends the connection. Returns who still has the lock after `wait_s`, or nothing."""
    hang_up_after(silence_s)
    path = Path(root() + LOCK_FILE)
    deadline = time.monotonic() + wait_s
    has_announced_wait = False
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            other = read_text(path) or "another delivery"
        if other.startswith(holder):  # the same run has reached this machine at two addresses
            return ""
        if time.monotonic() >= deadline or hung_up.wait(LOCK_POLL_S):
            return other
        if not has_announced_wait:
            progress(f"waiting for {other}")
            has_announced_wait = True
    path.write_text(f"{holder}, process {os.getpid()} there", "utf-8")
    return ""
