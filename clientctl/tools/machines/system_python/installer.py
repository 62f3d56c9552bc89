"""Runs on a machine, as root: installs a release's archive or its Debian package, and NGINX.

Functions may raise Refused or OSError.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import signal
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from clientctl.tools.machines.system_python.host import Refused, run
from clientctl.tools.machines.system_python.inspection import NGINX, has_nginx
from clientctl.tools.machines.system_python.releases import (
    KEPT_FILE,
    PACKAGE,
    SOURCE,
    Upgrade,
    base_directory,
    directory_of,
    installed_release,
    record_upgrade,
    stored_releases,
)
from clientctl.tools.machines.system_python.session import hung_up, progress, root
from clientctl.tools.machines.system_python.transfer import CACHE, save_file, take_file

WORKSPACE: Final = f"{CACHE}/raftd-delivery"
INSTALLER_LOCK: Final = "/run/raftd-install.lock"
"""install.sh holds it while it unpacks a release."""
BUSY_WAIT_S: Final = 15 * 60
"""How long a package manager may be busy, as with the updates of a machine's first boot."""
BUSY_PAUSE_S: Final = 3.0
KEPT_LINES: Final = 200
REASON_LINES: Final = 3
_DNF_LOCKED: Final = 200
"""dnf's exit status for a lock that is held. apt-get's status does not distinguish a lock from other
failures."""
_BUSY_MESSAGE: Final = re.compile(
    "Could not get lock|Unable to lock|lock was locked|(is|already) locked by|transaction lock|"
    "is currently holding"
)
_ERROR_LINE: Final = re.compile(r"E: |ERROR|[Ee]rror:|install\.sh: ")
_APT_VARIABLES: Final = {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
_APT_INSTALL: Final = (
    *("apt-get", "install", "--quiet", "--yes", "--no-install-recommends"),
    *("--option=Dpkg::Options::=--force-confdef", "--option=Dpkg::Options::=--force-confold"),
)
_SWITCH_LINK_SCRIPT: Final = 'program=deliver; source "$0"; locate "$1"; switch_to "$2"'
_IMPORT_CHECK: Final = "import ssl, lmdb, raftd.main"


class _Busy(Refused):
    """Another package manager holds the lock. `holder` is the line in which the program says so."""

    def __init__(self, text: str, holder: str) -> None:
        super().__init__(text)
        self.holder = holder


def install(name: str, digests: dict[str, str], upgrade: Upgrade | None) -> None:
    """Install the release `name` from the received files, whose SHA-256 are `digests`. The files are either a
    package, or an archive that may be preceded by its source. The machine keeps the package or the source."""
    with ExitStack() as stack:
        files = {file: stack.enter_context(take_file(file, digest)) for file, digest in digests.items()}
        workspace = stack.enter_context(_installing(name, upgrade))
        progress("installing raftd")
        if upgrade and upgrade["before"] in stored_releases():
            directory_of(upgrade["before"]).touch()  # the installation keeps the newest
        if package := files.get(PACKAGE):
            save_file(package, workspace / PACKAGE)
            _install_package(workspace / PACKAGE)
        else:
            # The archive never gets a name, so even a loss of power leaves nothing of it.
            archive = f"/proc/{os.getpid()}/fd/{list(files.values())[-1].fileno()}"
            scripts = ("*/share/raftd/install.sh", "*/share/raftd/machine.sh")
            flags = ("--extract", "--gzip", "--strip-components=3", "--occurrence", "--wildcards")
            _run("tar", *flags, f"--file={archive}", *scripts)
            _run_installer(workspace, archive)
        if file_to_keep := package or files.get(SOURCE):
            save_file(file_to_keep, workspace / KEPT_FILE)
            shutil.move(str(workspace / KEPT_FILE), directory_of(name) / KEPT_FILE)


def can_run(name: str) -> bool:
    """True if this machine's copy of a release works."""
    with suppress(OSError, Refused):
        run(str(directory_of(name) / "bin/python"), "-I", "-c", _IMPORT_CHECK)
        return True
    return False


def switch(name: str, upgrade: Upgrade | None) -> None:
    """Make a release that this machine already has the installed one, with its own systemd units. If it was
    installed from a package that the machine has not kept, only the programs change."""
    directory = directory_of(name)
    with _installing(name, upgrade) as workspace:
        if not (base_directory() / "packaged").exists():
            # For a release that the machine has, install.sh reads nothing from the archive but its name.
            label = str(workspace / "label.tar.gz")
            flags = ("--create", "--gzip", f"--file={label}", f"--directory={directory.parent}")
            _run("tar", *flags, f"{name}/release")
            _run_installer(directory / "share/raftd", label)
        elif stored_releases()[name]["kept"] == PACKAGE:
            shutil.copyfile(directory / KEPT_FILE, workspace / PACKAGE)
            _install_package(workspace / PACKAGE)
        else:
            _run("bash", "-ec", _SWITCH_LINK_SCRIPT, str(directory / "share/raftd/machine.sh"), root(), name)
            directory.touch()  # the next installation keeps the most recent directory


def remove_remains() -> bool:
    """Delete what an interrupted installation has left, unless one is running. True if there was anything."""
    unpacking = base_directory() / "unpacking"
    remains = [path for path in (Path(root() + WORKSPACE), unpacking) if path.exists()]
    if not remains:
        return False
    with ExitStack() as locks:
        for path in (f"{WORKSPACE}.lock", INSTALLER_LOCK):
            try:
                fcntl.flock(locks.enter_context(open(root() + path, "w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        for directory in remains:
            shutil.rmtree(directory, ignore_errors=True)
        with suppress(OSError):  # the directory is not empty, because it holds releases
            base_directory().rmdir()
    return True


def remove_package() -> None:
    _run_package_manager("dpkg", "--purge", "raftd")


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


def _run_installer(scripts: Path, archive: str) -> None:
    root_flags = ["--root", root()] if root() else []
    _run("bash", str(scripts / "install.sh"), "--release", archive, *root_flags)


def _install_package(package: Path) -> None:
    _apt_install("--allow-downgrades", "--reinstall", str(package))


def _install_packages(*names: str) -> None:
    progress(f"installing {', '.join(names)}")
    if shutil.which("apt-get"):
        _apt_install(*names)
    elif shutil.which("dnf"):
        _run_package_manager("dnf", "install", "--assumeyes", "--setopt=exit_on_lock=True", *names)
    else:
        raise Refused(
            f"it has neither apt-get nor dnf; install the equivalents of {', '.join(names)} yourself"
        )


def _apt_install(*arguments: str) -> None:
    try:
        _run_package_manager(*_APT_INSTALL, *arguments)
    except Refused:
        # A new machine has no package lists, or outdated ones, and dpkg may have been interrupted.
        for repair in (("dpkg", "--configure", "--pending"), ("apt-get", "update", "--quiet")):
            with suppress(Refused):  # the next attempt tells whether that matters
                _run_package_manager(*repair)
        _run_package_manager(*_APT_INSTALL, *arguments)


def _run_package_manager(*argv: str) -> None:
    """Run a package manager once no other holds its lock."""
    deadline = time.monotonic() + BUSY_WAIT_S
    holder = ""
    while True:
        try:
            return _run(*argv)
        except _Busy as refused:
            if time.monotonic() > deadline or hung_up.wait(BUSY_PAUSE_S):
                raise
            if refused.holder != holder:
                holder = refused.holder
                progress(f"waiting for another package manager ({holder})")


@contextmanager
def _installing(name: str, upgrade: Upgrade | None) -> Iterator[Path]:
    """Yield an empty workspace, once an interrupted delivery has finished with it. Afterwards, record the
    upgrade if the release has been switched to, even if a later part of the installation has failed."""
    workspace = Path(root() + WORKSPACE)
    with open(f"{workspace}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            progress("waiting for an earlier delivery to finish its installation")
            fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(workspace, ignore_errors=True)
        workspace.mkdir(mode=0o755)
        try:
            yield workspace
        finally:
            shutil.rmtree(workspace, ignore_errors=True)
            if upgrade and installed_release() == name:
                record_upgrade(upgrade)


def _run(*argv: str) -> None:
    """Run a program, and pass on what `install.sh` waits for. Raises Refused with its errors."""
    directory = root() + WORKSPACE if os.path.isdir(root() + WORKSPACE) else "/var/tmp"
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
        errors = [line for line in lines if _ERROR_LINE.match(line) or _BUSY_MESSAGE.search(line)] or list(
            lines
        )
        reason_lines = errors[-REASON_LINES:] or [f"{argv[0]} exited with status {process.returncode}"]
        reason = "; ".join(reason_lines)
        is_busy = (argv[0], process.returncode) == ("dnf", _DNF_LOCKED) or _BUSY_MESSAGE.search(reason)
        raise _Busy(reason, reason_lines[0]) if is_busy else Refused(reason)
