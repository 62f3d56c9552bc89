"""Runs on a machine: collects the facts that `deliver` and `doctor` check, and tests its ports."""

from __future__ import annotations

import errno
import glob
import hashlib
import os
import platform
import re
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python import journal
from clientctl.tools.machines.system_python.host import (
    STREAM_MODULES,
    Refused,
    memory_mib,
    read_text,
    run,
)
from clientctl.tools.machines.system_python.releases import (
    Stored,
    Upgrade,
    installed_release,
    last_upgrade,
    release_of_process,
    stored_releases,
)
from clientctl.tools.machines.system_python.session import login_user, ssh_port
from clientctl.tools.machines.system_python.systemd import NGINX_UNIT, Systemd

CURRENT_RELEASE: Final = Path("/opt/raftd/venv")
RENEWAL_UNIT: Final = "raftd-renewal"
RENEWAL_RESULT: Final = Path("/var/lib/raftd-renewal/result")
"""The renewal unit writes its result here, because systemd forgets the result at a reboot."""
NGINX: Final = "/usr/sbin/nginx"
DEFAULT_SITE: Final = "/etc/nginx/sites-enabled/default"
DEFAULT_SITE_PORT: Final = 80
LISTENING, ENABLED = "listening", "enabled"
"""The states of that site: its port is open, or a reboot would open it."""
PROBE_TIMEOUT_S: Final = 4.0
SETTLING_POLLS: Final = 100
SETTLING_POLL_S: Final = 0.2
PARALLEL_PROBES: Final = 64
_MIB: Final = 1024 * 1024
_UNDELIVERED_LINE: Final = re.compile(r"could not deliver .*?/([^/ ]+) to ")
_listeners: Final[list[socket.socket]] = []


class Unit(TypedDict):
    state: str
    """systemd's ActiveState; empty without systemd."""
    invocation: str
    """Its InvocationID, which each start changes."""
    is_enabled: bool
    failure: str
    """How it has failed; empty if it has not."""
    release: str
    """The release that it runs; empty if it is stopped, or is NGINX."""


class Renewal(TypedDict):
    directory: str
    """The directory whose certificates the machine's timer renews; empty if the timer is not enabled."""
    failure: str
    """Why the last renewal has failed; empty if it has not."""
    undelivered: dict[str, str]
    """If it has failed only for some machines: the line of its log for each, by name."""


class Attempt(TypedDict):
    """The result of listening or connecting."""

    error: str
    """The name of the errno, because its number may differ on the operator's system; empty for success."""
    text: str


class Facts(TypedDict):
    system: str
    """As in /etc/os-release: ID and VERSION_ID, separated by a space."""
    processor: str
    systemd: int
    """Its version; 0 if it does not run."""
    memory_mib: int
    swap_mib: int
    disk_mib: int
    """The free space for programs."""
    user: str
    """Who has logged in."""
    may_read_keys: bool
    """Whether that user may read the machine's private keys."""
    ssh_port: int
    host_keys: list[str]
    is_installed: bool
    is_packaged: bool
    is_configured: bool
    version: str
    """The version of the installed raftd; empty if unknown."""
    release: str
    """The name of the installed release; empty if there is none."""
    releases: dict[str, Stored]
    last_upgrade: Upgrade | None
    has_nginx: bool
    """True if NGINX is installed, with its stream module."""
    update_starts_nginx: bool
    """The distribution's service is off, but the package's next update would turn it on."""
    default_site: str
    """`LISTENING` or `ENABLED` if that service has the package's site, unedited; otherwise empty."""
    enforces_selinux: bool
    running: list[str]
    """All of raftd's services that run, whether or not they are among `units`."""
    units: dict[str, Unit]
    renewal: Renewal


def facts(units: list[str]) -> Facts:
    """Describe this machine, and the state of these services."""
    os_release_text = read_text(Path("/etc/os-release")) or ""
    os_release = dict(re.findall(r'^(\w+)="?([^"\n]*)', os_release_text, re.MULTILINE))
    systemd = Systemd()
    dist_infos = CURRENT_RELEASE.glob("lib*/python3*/site-packages/raftd-*.dist-info")
    systemd_version = re.search(r"\d+", systemd.control("--version"))
    free_bytes = min(shutil.disk_usage(path).free for path in ("/opt", "/var") if os.path.isdir(path))
    return Facts(
        system=f"{os_release.get('ID', platform.system())} {os_release.get('VERSION_ID', '')}".strip(),
        processor=platform.machine(),
        systemd=int(systemd_version[0]) if systemd_version else 0,
        memory_mib=memory_mib(),
        swap_mib=memory_mib("SwapTotal"),
        disk_mib=free_bytes // _MIB,
        user=login_user(),
        may_read_keys=login_user() == "root" or "raftd" in run("id", "-nG", login_user()).split(),
        ssh_port=ssh_port(),
        host_keys=[read_text(path) or "" for path in sorted(Path("/etc/ssh").glob("ssh_host_*_key.pub"))],
        is_installed=(CURRENT_RELEASE / "bin/python").exists(),
        is_packaged=os.path.exists("/opt/raftd/packaged"),
        is_configured=os.path.exists("/etc/raftd/clientctl.toml"),
        version=min((path.stem.removeprefix("raftd-") for path in dist_infos), default=""),
        release=installed_release(),
        releases=stored_releases(),
        last_upgrade=last_upgrade(),
        units=states_of(units),
        running=systemd.services("active"),
        has_nginx=has_nginx(),
        update_starts_nginx=_update_starts_nginx(systemd),
        default_site=default_site(systemd),
        enforces_selinux=read_text(Path("/sys/fs/selinux/enforce")) == "1",
        renewal=renewal(),
    )


def has_nginx() -> bool:
    if not os.path.exists(NGINX):
        return False
    build_flags = subprocess.run([NGINX, "-V"], capture_output=True, check=False).stderr.split()
    return b"--with-stream" in build_flags or any(map(glob.glob, STREAM_MODULES))


def default_site(systemd: Systemd) -> str:
    """Return `Facts.default_site`."""
    with suppress(OSError, Refused):  # the site is off, or this is not Debian's package
        digest = hashlib.md5(Path(DEFAULT_SITE).read_bytes(), usedforsecurity=False).hexdigest()
        if digest in run("dpkg-query", "--show", "--showformat=${Conffiles}", "nginx-common").split():
            if not systemd.is_running("nginx"):
                return ENABLED if systemd.is_enabled("nginx") else ""
            return "" if _probe("127.0.0.1", DEFAULT_SITE_PORT)["error"] else LISTENING
    return ""


def _update_starts_nginx(systemd: Systemd) -> bool:
    """True if the next update of Debian's NGINX package would start its disabled service. An update leaves a
    service off only if Debian has a record of an enabling link that is now gone. There is no such record if
    the package was installed while the service was temporarily masked, as an earlier `deliver` did."""
    return (
        os.path.exists("/var/lib/dpkg/info/nginx-common.postinst")
        and not read_text(Path("/var/lib/systemd/deb-systemd-helper-enabled/nginx.service.dsh-also"))
        and systemd.show("nginx", "UnitFileState") == "disabled"
        and systemd.show("nginx", "ActiveState") == "inactive"
    )


def call_cluster(key: str, wait_s: int) -> str:
    """Read a key with this machine's own settings. Returns why the cluster has not answered, or nothing."""
    settings = ("--config-file=/etc/raftd/clientctl.toml", f"--timeout={wait_s}s")
    argv = [str(CURRENT_RELEASE / "bin/clientctl"), *settings, "get", key, "--keys-only", "--write-out=json"]
    result = subprocess.run(argv, input="", capture_output=True, text=True, errors="replace", check=False)
    # "permission denied" also proves that the cluster has answered. The machine's user may be limited to
    # other keys, or may not exist yet.
    if '"header"' in result.stdout or "etcdserver: permission denied" in result.stderr:
        return ""
    return " ".join(result.stderr.split()) or f"clientctl exited with status {result.returncode}"


def now() -> float:
    return time.time()


def states_of(units: list[str]) -> dict[str, Unit]:
    """Return the states of these units. With NGINX, add that of the lone proxyd, which must not run."""
    return {unit: state_of(unit) for unit in ([*units, "proxyd"] if NGINX_UNIT in units else units)}


def state_of(unit: str) -> Unit:
    """Return a unit's state, once systemd has finished starting or stopping it. After an interrupted
    delivery, a restarting node would otherwise seem to be stopped, and its ports would seem to belong to
    another program."""
    systemd = Systemd()
    for _ in range(SETTLING_POLLS):
        if not systemd.show(unit, "SubState").startswith(("start", "stop", "final", "reload")):
            break
        time.sleep(SETTLING_POLL_S)  # systemctl cannot wait for a job that another call has started
    state = systemd.show(unit, "ActiveState")
    result = systemd.show(unit, "Result")
    has_failed = state != "active" and result not in ("", "success")
    return Unit(
        state=state,
        invocation=systemd.invocation(unit),
        is_enabled=systemd.is_enabled(unit),
        failure=(journal.failure(unit) or result) if has_failed else "",
        release=release_of_process(systemd.show(unit, "MainPID")) if state == "active" else "",
    )


def renewal() -> Renewal:
    systemd = Systemd()
    if systemd.show(f"{RENEWAL_UNIT}.timer", "UnitFileState") != "enabled":
        return Renewal(directory="", failure="", undelivered={})
    variables = systemd.show(RENEWAL_UNIT, "Environment")
    directories = [quoted or plain for quoted, plain in re.findall(r'"CERTS=([^"]*)"|CERTS=(\S*)', variables)]
    result = (read_text(RENEWAL_RESULT) or systemd.show(RENEWAL_UNIT, "Result")).strip()
    failure = "" if result == "success" else journal.failure(RENEWAL_UNIT) or result
    matches = (
        (_UNDELIVERED_LINE.search(line) for line in journal.last_run(RENEWAL_UNIT).lines) if failure else ()
    )
    undelivered = {match[1]: match.string for match in matches if match}
    return Renewal(directory=directories[-1] if directories else "", failure=failure, undelivered=undelivered)


def listen(host: str, ports: list[int]) -> list[Attempt]:
    """Listen in the place of a server that does not run, until `release`, so that other machines can try its
    ports. Returns why the server could not listen. Without `ports`, this checks only the address."""
    problems = []
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in ports or [0]:
        try:
            _listeners.append(socket.create_server((host, port), family=family, backlog=PARALLEL_PROBES))
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return [
                    _failed_attempt(error.errno, f"no interface has the address {host}{_own_addresses()}")
                ]
            if error.errno != errno.EADDRINUSE:
                raise
            problems.append(_failed_attempt(error.errno, f"port {port} is in use by {_owner_of(port)}"))
    return problems


def release() -> None:
    while _listeners:
        _listeners.pop().close()


def probe(targets: list[tuple[str, int]]) -> list[Attempt]:
    """Connect to each host and port, and return what was found."""
    with ThreadPoolExecutor(PARALLEL_PROBES) as pool:
        return list(pool.map(lambda target: _probe(*target), targets))


def _probe(host: str, port: int) -> Attempt:
    try:
        socket.create_connection((host, port), PROBE_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return _failed_attempt(errno.ECONNREFUSED, "connection refused")
    except OSError as error:
        return _failed_attempt(error.errno or errno.ETIMEDOUT, error.strerror or "no answer")
    return Attempt(error="", text="open")


def _failed_attempt(number: int, text: str) -> Attempt:
    return Attempt(error=errno.errorcode.get(number, str(number)), text=text)


def _own_addresses() -> str:
    with suppress(OSError, Refused):
        listing = run("ip", "-oneline", "address", "show", "scope", "global")
        if addresses := re.findall(r"inet6? ([^/ ]+)", listing):
            return f" (it has {', '.join(addresses)})"
    return ""


def _owner_of(port: int) -> str:
    with suppress(OSError, Refused):
        if match := re.search(r'"([^"]+)",pid=(\d+)', run("ss", "-Hltnp", f"sport = :{port}")):
            return f"{match[1]} (process {match[2]})"
    return "another program"
