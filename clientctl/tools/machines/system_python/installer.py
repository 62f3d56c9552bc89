"""Runs on a machine, as root: installs what `install.sh` needs, and runs it, or installs the Debian package.

Files come and go in Base64. Functions may raise Refused or OSError.
"""

from __future__ import annotations

import base64
import fcntl
import os
import re
import shutil
import signal
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python.host import PYTHON_MINORS, Refused, run, write_text
from clientctl.tools.machines.system_python.inspection import (
    CURRENT_RELEASE,
    NGINX,
    SOFTWARE_FILE,
    SOURCE_FILE,
    has_nginx,
    is_compiled,
)
from clientctl.tools.machines.system_python.session import at_hangup, hung_up, progress, root

WORKSPACE: Final = Path("/var/cache/raftd-delivery")
"""Not in /tmp, which may be in memory, or forbid running programs."""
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
_HAS_VENV: Final = f"import sys, venv, ensurepip; assert sys.version_info.minor in {PYTHON_MINORS}"
_HAS_HEADERS: Final = "import os, sysconfig; os.stat(sysconfig.get_path('include') + '/Python.h')"


class InstalledSoftware(TypedDict):
    content: str
    """The archive or package, in Base64; empty unless a `deliver` that keeps it has installed it."""
    is_pure: bool
    """True for a checkout that runs as plain Python."""


class _Busy(Refused):
    """Another package manager holds the lock. `holder` is the line in which the program says so."""

    def __init__(self, text: str, holder: str) -> None:
        super().__init__(text)
        self.holder = holder


def prepare() -> str:
    """Install a Python that can run raftd, unless there is one. Returns its command."""
    if not _python() and shutil.which("dnf"):
        try:
            _install_packages("python3.14")
        except Refused as refused:
            if "Unable to find a match" not in str(refused):  # older images do not offer it
                raise
            _install_packages("python3.11")
    elif not _python():
        _install_packages("python3-venv")
    if not (python := _python()):
        raise Refused("found no Python 3.11 to 3.15 with the module venv; install one")
    return python


def build(archive: str, python: str, compiled: bool) -> dict[str, str]:
    """Build a wheel of the source in `archive`, and return its `name` and `content`."""
    if compiled and not (shutil.which("gcc") and _succeeds(python, "-c", _HAS_HEADERS)):
        headers = [f"{python}-devel"] if shutil.which("dnf") else ["libc6-dev", "python3-dev"]
        _install_packages("gcc", *headers)
    with _workspace():
        progress("compiling raftd, which takes some minutes" if compiled else "building raftd")
        flags = ["--build", "wheel", "--python", python, *(["--compiled"] if compiled else [])]
        _run("nice", _unpack(archive), *flags, may_abandon=True)
        (wheel,) = (WORKSPACE / "wheel").iterdir()
        return {"name": wheel.name, "content": base64.b64encode(wheel.read_bytes()).decode()}


def install_wheel(archive: str, python: str, name: str, content: str, source: str) -> None:
    """Install a wheel that `build` has made of `archive`. Running services keep their release."""
    with _workspace():
        progress("installing raftd")
        (WORKSPACE / name).write_bytes(base64.b64decode(content))
        _run(_unpack(archive), "--wheel", name, "--python", python)
        _record(WORKSPACE / "source.tar.gz", source)


def install_package(content: str, source: str) -> None:
    """Install a Debian package of raftd, whether it is newer or older than the installed one."""
    with _workspace():
        progress("installing the package")
        (package := WORKSPACE / "raftd.deb").write_bytes(base64.b64decode(content))
        _apt_install("--allow-downgrades", "--reinstall", str(package))
        _record(package, source)


def installed_software() -> InstalledSoftware:
    release = Path(root() + str(CURRENT_RELEASE))
    kept, is_packaged = release / SOFTWARE_FILE, release.with_name("packaged").exists()
    return InstalledSoftware(
        content=base64.b64encode(kept.read_bytes()).decode() if kept.exists() else "",
        is_pure=release.exists() and not (is_packaged or is_compiled(release)),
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


def _python() -> str:
    candidates = (f"python3.{minor}" for minor in reversed(PYTHON_MINORS))
    return next((candidate for candidate in candidates if _succeeds(candidate, "-c", _HAS_VENV)), "")


def _succeeds(*argv: str) -> bool:
    try:
        run(*argv)
    except (Refused, OSError):
        return False
    return True


def _record(software: Path, source: str) -> None:
    shutil.move(str(software), CURRENT_RELEASE / SOFTWARE_FILE)
    write_text(CURRENT_RELEASE / SOURCE_FILE, source)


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


def _unpack(archive: str) -> str:
    """Unpack the source into the workspace, and return the path of its installer."""
    (WORKSPACE / "source.tar.gz").write_bytes(base64.b64decode(archive))
    run("tar", "--extract", f"--file={WORKSPACE}/source.tar.gz", f"--directory={WORKSPACE}")
    return f"{WORKSPACE}/deploy/install.sh"


def _run(*argv: str, may_abandon: bool = False) -> None:
    """Run a program, and pass on what `install.sh` waits for. Raises Refused with its errors. With
    `may_abandon`, it is killed when the connection ends."""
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
        if may_abandon:
            at_hangup(lambda: _kill(process))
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


def _kill(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
