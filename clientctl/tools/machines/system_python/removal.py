"""Finds what a cluster has on this machine, and removes it. Functions may raise Refused or OSError."""

from __future__ import annotations

import os
import pwd
import re
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python.host import entries_of, read_text, run
from clientctl.tools.machines.system_python.inspection import CURRENT_RELEASE, NGINX
from clientctl.tools.machines.system_python.installer import remove_package
from clientctl.tools.machines.system_python.renewer import DIRECTORY, accepted_keys, authorize, resign
from clientctl.tools.machines.system_python.systemd import RECORDS, Systemd

_CONFIGURATION: Final = Path("/etc/raftd")
_DATA: Final = Path("/var/lib/raftd")
_BACKUP: Final = Path("/var/lib/raftd-backup")
_UNITS: Final = Path("/etc/systemd/system")
_FUNCTIONS: Final = CURRENT_RELEASE / "share/raftd/machine.sh"
_UNINSTALL: Final = (
    f"program=teardown; source {_FUNCTIONS}; locate ''; remove_programs; remove_installer_files"
)
_BACKUP_ENTRY: Final = re.compile(r"\d{4,}-[0-9a-f]+|uploaders|capacity|size-limit")
"""The names of a backup's own files. Its directory may hold other files too, which must stay."""
_CLAIM: Final = ("tls/*-ca.crt", "delivered/identity", "delivered/edition.json", "delivered/last-seen.json")
_SETTINGS: Final = (
    *(f"tls/{kind}.{suffix}" for kind in ("client", "peer", "server") for suffix in ("key", "cr[tl]")),
    *("operator", "clientctl.toml", "proxyd.toml", "proxyd-54??.toml", "raftd-nginx.conf", "backup.env"),
    *("delivered/*.toml", "delivered/backup.env", "delivered/proxyd-count", "prometheus-targets.json"),
)
_PROGRAM_FILES: Final = (
    "/var/lib/systemd/timers/stamp-raftd-renewal.timer",
    *(_UNITS / "raftd-nginx.service", _UNITS / "raftd-backup.service.d/directory.conf"),
    _UNITS / "proxyd@.service.d/siblings.conf",
    *("/etc/needrestart/conf.d/raftd.conf", "/var/lib/raftd-renewal", "/var/cache/raftd-delivery.lock"),
    RECORDS,
)


class Inventory(TypedDict):
    """What a cluster has on this machine. All lists except `services` contain paths."""

    services: list[str]
    has_renewal: bool
    has_programs: bool
    settings: list[str]
    data: list[str]
    backup: list[str]
    backup_settings: str
    """The lines of backup.env that say where the backup is."""
    claim: list[str]
    """The files that record which cluster the machine belongs to."""


def inventory(name: str, backup: str) -> Inventory:
    """List what the cluster has on this machine. `name` is the machine's name, and `backup` is the directory
    of its backup, or empty."""
    data = (
        path for ending in ("", ".removed-*", ".before-*", ".restore-*") for path in _DATA.glob(name + ending)
    )
    variables = (read_text(_CONFIGURATION / "backup.env") or "").splitlines()
    return Inventory(
        services=Systemd().services("loaded"),
        has_renewal=DIRECTORY.exists() or bool(accepted_keys()),
        has_programs=_FUNCTIONS.exists(),
        settings=[
            str(path) for pattern in (*_SETTINGS, f"{name}.toml") for path in _CONFIGURATION.glob(pattern)
        ],
        data=[str(directory) for directory in data if entries_of(directory) or directory.name != name],
        backup=[
            str(path) for path in entries_of(Path(backup or _BACKUP)) if _BACKUP_ENTRY.fullmatch(path.name)
        ],
        backup_settings="\n".join(line for line in variables if "BACKUP_URL" in line),
        claim=[str(path) for pattern in _CLAIM for path in _CONFIGURATION.glob(pattern)],
    )


def stop(services: list[str]) -> None:
    Systemd().control("disable", "--now", *services)


def end_renewal() -> None:
    resign()
    authorize("")


def uninstall() -> None:
    """Remove the programs, with dpkg or with the installed release's own script."""
    if os.path.exists("/opt/raftd/packaged"):
        remove_package()
    else:
        run("bash", "-ec", _UNINSTALL)
    for link in ("/usr/bin/clientctl", "/usr/bin/raftd-bench"):
        if os.path.realpath(link).startswith("/opt/raftd/"):
            os.unlink(link)
    delete(list(map(str, _PROGRAM_FILES)))
    Systemd().control("daemon-reload")


def delete(paths: list[str]) -> None:
    """Delete files and directories, and then those of raftd's own directories that are empty."""
    for path in map(Path, paths):
        # A data directory may be a mount point, or a link to one.
        for entry in entries_of(path) if path.is_dir() else [path]:
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink(missing_ok=True)
    own_directories = (_CONFIGURATION / "tls", _CONFIGURATION / "delivered", _CONFIGURATION, _DATA, _BACKUP)
    for directory in (
        *map(Path, paths),
        *own_directories,
        *_UNITS.glob("raftd-*.d"),
        *_UNITS.glob("proxyd*.service.*"),
    ):
        with suppress(OSError):  # `leftovers` reports a directory that is not empty
            os.rmdir(directory)


def leftovers(backup: str) -> list[str]:
    """List raftd's remaining files and user, and the packages that a delivery may have installed."""
    paths = [*entries_of(_DATA), *entries_of(_CONFIGURATION), *_UNITS.glob("raftd*"), *_UNITS.glob("proxyd*")]
    paths += filter(entries_of, {Path(backup or _BACKUP), _BACKUP, CURRENT_RELEASE.parent})
    left = sorted(map(str, paths))
    with suppress(KeyError):
        left.append(f"the user {pwd.getpwnam('raftd').pw_name}")
    if Systemd().show("nginx", "UnitFileState") == "masked":
        left.append("the mask on the nginx service (to use it, run `sudo systemctl unmask nginx`)")
    packages = [os.path.basename(program) for program in ("python3", "gcc", NGINX) if shutil.which(program)]
    return [*left, f"the distribution's {' and '.join(packages)}"]
