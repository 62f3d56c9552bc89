"""Runs on a machine, as root: installs a release's archive or its Debian package, and NGINX.

Files come and go in Base64, in parts. Functions may raise Refused or OSError.
"""

from __future__ import annotations

import base64
import fcntl
import hashlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final, TypedDict

from clientctl.tools.machines.system_python.host import Refused, run, write_text
from clientctl.tools.machines.system_python.inspection import (
    CURRENT_RELEASE,
    NGINX,
    SOFTWARE_FILE,
    SOURCE_FILE,
    has_nginx,
    is_compiled,
)
from clientctl.tools.machines.system_python.session import hung_up, progress, root

WORKSPACE: Final = Path("/var/cache/raftd-delivery")
"""Not in /tmp, which may be in memory, or forbid running programs."""
PART_BYTES: Final = 2 * 1024 * 1024
"""A whole release in one message would not fit into the memory of a small machine."""
BUSY_WAIT_S: Final = 15 * 60
"""How long a package manager may be busy, as with the updates of a machine's first boot."""
BUSY_PAUSE_S: Final = 3.0
KEPT_LINES: Final = 200
REASON_LINES: Final = 3
_DNF_LOCKED: Final = 200
"""The exit status of dnf. That of apt-get does not tell a lock from other failures."""
_BUSY: Final = re.compile(
    "Could not get lock|Unable to lock|lock was locked|(is|already) locked by|transaction lock|"
    "is currently holding"
)
_ERROR: Final = re.compile(r"E: |ERROR|[Ee]rror:|install\.sh: ")
_APT_VARIABLES: Final = {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
_APT_INSTALL: Final = (
    *("apt-get", "install", "--quiet", "--yes", "--no-install-recommends"),
    *("--option=Dpkg::Options::=--force-confdef", "--option=Dpkg::Options::=--force-confold"),
)
_received: Final[dict[str, IO[bytes]]] = {}
"""These files have no names on the disk, so nothing is left of them if the connection ends."""


class InstalledSoftware(TypedDict):
    part: str
    """Empty after the end, and unless a `deliver` that keeps the software has installed it."""
    is_pure: bool
    """True for a checkout that runs as plain Python."""


class _Busy(Refused):
    """Another package manager holds the lock. `holder` is the line in which the program says so."""

    def __init__(self, text: str, holder: str) -> None:
        super().__init__(text)
        self.holder = holder


def receive(name: str, offset: int, part: str) -> None:
    """Take a part of a file for `install`."""
    if not offset:
        _received[name] = tempfile.TemporaryFile(dir=WORKSPACE.parent)  # noqa: SIM115 - `install` closes it
    _received[name].write(base64.b64decode(part))


def install(digests: dict[str, str], source: str) -> None:
    """Install the last of the received files, whether it is newer or older than what is installed, and keep
    the first as its software. `digests` has their SHA-256. Running services keep their release."""
    with _workspace():
        files = [_take(name, digest) for name, digest in digests.items()]
        progress("installing raftd")
        if files[-1].suffix == ".deb":
            _apt_install("--allow-downgrades", "--reinstall", str(files[-1]))
        else:
            scripts = ("*/share/raftd/install.sh", "*/share/raftd/machine.sh")
            flags = ("--extract", "--strip-components=3", "--occurrence", "--wildcards")
            _run("tar", *flags, f"--file={files[-1]}", *scripts)
            _run("bash", "install.sh", "--release", str(files[-1]))
        shutil.move(str(files[0]), CURRENT_RELEASE / SOFTWARE_FILE)
        write_text(CURRENT_RELEASE / SOURCE_FILE, source)


def installed_software(offset: int) -> InstalledSoftware:
    release, part = Path(root() + str(CURRENT_RELEASE)), b""
    with suppress(FileNotFoundError), (release / SOFTWARE_FILE).open("rb") as kept:
        kept.seek(offset)
        part = kept.read(PART_BYTES)
    return InstalledSoftware(
        part=base64.b64encode(part).decode(),
        is_pure=release.exists() and not (release.with_name("packaged").exists() or is_compiled(release)),
    )


def remove_package() -> None:
    _when_free("dpkg", "--purge", "raftd")


def install_nginx() -> None:
    """Install NGINX with its stream module. The distribution's own service stays as it is, or off."""
    module = "nginx-mod-stream" if shutil.which("dnf") else "libnginx-mod-stream"
    if os.path.exists(NGINX):
        _install_packages(module)
    else:
        mask_web_server()
        _install_packages("nginx", module)
    if not has_nginx():
        raise Refused("its NGINX does not load the stream module; enable that in /etc/nginx/modules-enabled")


def mask_web_server() -> None:
    """Keep Debian from starting NGINX on port 80, at its installation and at each update. Stops nothing."""
    run("systemctl", "mask", "nginx")


def join_group(user: str) -> None:
    """Let a user read this machine's key."""
    run("gpasswd", "--add", user, "raftd")


def _take(name: str, digest: str) -> Path:
    """Move a received file into the workspace."""
    found = hashlib.sha256()
    with _received.pop(name) as received, (WORKSPACE / name).open("wb") as file:
        received.seek(0)
        while part := received.read(PART_BYTES):
            found.update(part)
            file.write(part)
    if found.hexdigest() != digest:
        raise Refused(f"{name} was damaged on the way, so nothing was installed; deliver again")
    return WORKSPACE / name


def _install_packages(*names: str) -> None:
    progress(f"installing {', '.join(names)}")
    if shutil.which("apt-get"):
        _apt_install(*names)
    elif shutil.which("dnf"):
        _when_free("dnf", "install", "--assumeyes", "--setopt=exit_on_lock=True", *names)
    else:
        raise Refused(f"it has neither apt-get nor dnf; install the likes of {', '.join(names)} yourself")


def _apt_install(*arguments: str) -> None:
    try:
        _when_free(*_APT_INSTALL, *arguments)
    except Refused:
        # A new machine has no package lists, or outdated ones, and dpkg may have been interrupted.
        for repair in (("dpkg", "--configure", "--pending"), ("apt-get", "update", "--quiet")):
            with suppress(Refused):  # the next attempt tells whether that matters
                _when_free(*repair)
        _when_free(*_APT_INSTALL, *arguments)


def _when_free(*argv: str) -> None:
    """Run a package manager once no other holds its lock."""
    deadline, holder = time.monotonic() + BUSY_WAIT_S, ""
    while True:
        try:
            return _run(*argv)
        except _Busy as refused:
            if time.monotonic() > deadline or hung_up.wait(BUSY_PAUSE_S):
                raise
            if holder != (holder := refused.holder):
                progress(f"waiting for another package manager ({holder})")


@contextmanager
def _workspace() -> Iterator[None]:
    """Have `WORKSPACE` to oneself, empty. An interrupted delivery may still be using it."""
    with open(f"{WORKSPACE}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            progress("waiting for an earlier delivery to finish its installation")
            fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(WORKSPACE, ignore_errors=True)
        WORKSPACE.mkdir(mode=0o755)
        try:
            yield
        finally:
            shutil.rmtree(WORKSPACE, ignore_errors=True)


def _run(*argv: str) -> None:
    """Run a program, and pass on what `install.sh` waits for. Raises Refused with its errors."""
    directory = str(WORKSPACE if WORKSPACE.is_dir() else "/var/tmp")
    lines: deque[str] = deque(maxlen=KEPT_LINES)
    with subprocess.Popen(
        argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd=directory,
        env={**os.environ, **_APT_VARIABLES, "TMPDIR": directory},
        text=True,
        errors="replace",
        start_new_session=True,
    ) as process:
        for line in filter(None, map(str.strip, process.stdout or ())):
            lines.append(line)
            if line.startswith("install.sh: waiting"):
                progress(line.removeprefix("install.sh: "))
    if process.returncode == -signal.SIGKILL:
        raise Refused(f"{argv[0]} was killed, probably for lack of memory; add swap, or use a larger machine")
    if process.returncode:
        errors = [line for line in lines if _ERROR.match(line) or _BUSY.search(line)] or list(lines)
        shown = errors[-REASON_LINES:] or [f"{argv[0]} ended with status {process.returncode}"]
        reason = "; ".join(shown)
        is_busy = (argv[0], process.returncode) == ("dnf", _DNF_LOCKED) or _BUSY.search(reason)
        raise _Busy(reason, shown[0]) if is_busy else Refused(reason)
