"""Runs on a machine, as root: installs its folder in /etc/raftd, and starts and stops its services.

`remote` sends this module along with each request, so a machine may have an earlier release. It may import
only the other modules in `remote.SENT`, the standard library and `cryptography`.
`deploy/machine.sh` runs it too:

    python -m clientctl.machines.receiver ROOT [FOLDER]
"""

import json
import os
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from clientctl.tools.certificates.revocation_lists import drops_revocations
from clientctl.tools.machines.raftd_python.settings_files import (
    BACKUP_FILE,
    adds_members,
    backup_url,
    differences,
    differs_only_in_machines,
    merged,
    without_founding,
)
from clientctl.tools.machines.system_python.host import (
    PEM_SUFFIXES,
    Refused,
    entries_of,
    read_text,
    run,
    write_text,
)
from clientctl.tools.machines.system_python.systemd import Systemd

BACKUP_UNIT: Final = "raftd-backup"
EMPTY, FORMING, JOINING, MEMBER = "empty", "forming", "joining", "member"
"""The states of a node. The middle ones begin its status text in systemd."""
FOUNDED_FILE: Final = "founded"
"""This file exists in the authorities' directory, and in each node's folder, once a delivery has seen the
cluster run."""
LEFT_ALONE: Final = "left alone: the machine at its address has other keys"
_NEW_CLUSTER, _NO_DATA, _FORMER_MEMBER = "NEW-CLUSTER", "NO-DATA", "FORMER-MEMBER"
"""Files of a data directory (docs/reference/formats.md)."""
_SERVICE_CHECK: Final = "clientctl.backup.service_check"
"""The path that earlier releases know too."""


def read_folder(folder: Path) -> dict[str, str]:
    """Return the files that a machine gets of its folder, by relative path."""
    patterns = ("*.key", "*.cr[tl]", "operator/*.key", "operator/*.crt", "*.toml", BACKUP_FILE)
    paths = [path for pattern in patterns for path in sorted(folder.glob(pattern))]
    return {str(path.relative_to(folder)): read_text(path) or "" for path in paths}


class Receiver:
    """This machine. Below a `root` other than "", only files change. `changes` says what has been done.

    Methods may raise Refused or OSError.
    """

    def __init__(self, files: Mapping[str, str], root: str = "") -> None:
        self.changes: list[str] = []
        self.lists: dict[str, str] = {}
        """The installed revocation lists that have entries which the folder's lack, by file name."""
        self._files = files
        self._root = root
        self._systemd = Systemd(root)
        self._configuration = Path(f"{root}/etc/raftd")
        self._delivered = self._configuration / "delivered"
        """The folder's settings as of the last delivery, by which local edits are recognized."""
        self._units = {name: unit for name in files if (unit := unit_of(name))}
        self._node = next((unit for unit in self._units.values() if unit.startswith("raftd@")), "")
        self._data = Path(f"{root}/var/lib/raftd/{self._node.removeprefix('raftd@')}")

    def answer(self, action: str, identity: str) -> dict[str, Any]:
        """Carry out a request of `delivery` for the machine with this identity, and return the reply."""
        known = read_text(self._delivered / "identity")
        has_its_keys = any(
            read_text(self._target(name)) == text for name, text in self._files.items() if ".key" in name
        )
        if action == "retire" and not (known == identity if known else has_its_keys):
            return {"changes": [LEFT_ALONE]}
        if known not in (None, identity):
            raise Refused(
                f"this machine is {known}; correct the address, or delete {self._delivered} there to reuse it"
            )
        if action == "install":
            self.install(updates=True)
            write_text(self._delivered / "identity", identity)
        else:
            services = (self.start, self.stop, self.restart, self.reconnect, self.outdate)
            {step.__name__: step for step in (*services, self.found, self.join, self.retire)}[action]()
        return {"changes": self.changes, "node": self._node_state(), "stale": self._stale()}

    def install(self, *, updates: bool) -> None:
        """Install the certificates and the missing settings. With `updates`, also change existing ones."""
        self._check_lists(updates=updates)
        self._install_certificates(updates=updates)
        for name in (file for file in self._files if file.endswith((".toml", ".env"))):
            self._install_settings(name, updates=updates)
        profile = Path(f"{self._root}/etc/profile.d/raftd-clientctl.sh")
        write_text(profile, "export CLIENTCTL_CONFIG_FILE=/etc/raftd/clientctl.toml\n")
        if updates and BACKUP_FILE not in self._files and (self._delivered / BACKUP_FILE).exists():
            self._systemd.control("disable", "--now", BACKUP_UNIT)
            (self._delivered / BACKUP_FILE).unlink()
            self.changes.append(f"stopped {BACKUP_UNIT}")

    def start(self) -> None:
        """Enable the services, and start those that are not running."""
        for unit in self._units.values():
            # First, because systemd may still succeed with a start that fails now.
            if self._systemd.show(unit, "UnitFileState") != "enabled":
                self._systemd.control("enable", unit)
                if self._systemd.is_running(unit):
                    self.changes.append(f"enabled {unit}")
            if not self._systemd.is_running(unit):
                self._run_unit("start", unit)

    def stop(self) -> None:
        """Stop the services that run with outdated settings."""
        for unit in self._stale():
            self._systemd.control("stop", unit)

    def restart(self) -> None:
        """Restart the services that run with outdated settings."""
        for unit in self._stale():
            self._run_unit("restart", unit)

    def outdate(self) -> None:
        """Mark the services that run another release than the installed one for `restart`."""
        release = os.path.realpath(f"{self._root}/opt/raftd/venv")
        for unit in filter(self._systemd.is_running, self._units.values()):
            command = read_text(Path(f"/proc/{self._systemd.show(unit, 'MainPID')}/cmdline")) or ""
            if f"{release}/" not in command:
                self._systemd.mark_stale(unit)

    def reconnect(self) -> None:
        """Restart the proxy, so that it looks for its cluster at its endpoints."""
        self._run_unit("restart", "proxyd")

    def found(self) -> None:
        """Let the node found a cluster at its next start. The caller knows that there is none."""
        if not _knows_new_cluster_file():
            return
        self._systemd.control("stop", self._node)
        if self._node_state() != EMPTY:
            raise Refused(f"{self._data} has data, so it cannot found a new cluster; move it aside")
        self._data.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_text(self._data / _NEW_CLUSTER, "")

    def is_new_node(self) -> bool:
        """True if the folder is a node's, and this machine has neither its settings nor its data."""
        settings = self._configuration / f"{self._data.name}.toml"
        return bool(self._node) and not settings.exists() and not entries_of(self._data)

    def join(self) -> None:
        """Start the node so that it can join. The caller knows that it is no member."""
        if self._node_state() == MEMBER:
            self._systemd.control("stop", self._node)
            self._set_data_aside()
        self.restart()
        self.start()

    def retire(self) -> None:
        """Stop the services for good, and delete their keys and settings. A node's data is set aside."""
        for name, unit in self._units.items():
            if (self._configuration / name).exists():
                self._systemd.control("disable", "--now", unit)
                self.changes.append(f"stopped {unit}")
        if (self._delivered / BACKUP_FILE).exists():
            self._systemd.control("disable", "--now", BACKUP_UNIT)
        if self._node:
            self._set_data_aside()
        for name in self._files:
            self._target(name).unlink(missing_ok=True)
        shutil.rmtree(self._delivered, ignore_errors=True)
        self.changes.append("deleted its keys and settings")

    def prepare_backup(self) -> None:
        """Check backup.env, hide it from other users, and let the service write to the directory in it."""
        file = self._configuration / BACKUP_FILE
        file.chmod(file.stat().st_mode & 0o700)
        url = backup_url(read_text(file) or "")
        if find_spec(_SERVICE_CHECK):  # earlier releases have none
            url = run(sys.executable, "-I", "-m", _SERVICE_CHECK, str(file))
        drop_in = Path(f"{self._root}/etc/systemd/system/{BACKUP_UNIT}.service.d/directory.conf")
        drop_in.unlink(missing_ok=True)
        if url.startswith("/") and not f"{url}/".startswith("/var/lib/raftd-backup/"):
            directory = Path(self._root + url)
            if not directory.parent.is_dir():
                raise Refused(f"the backup needs the directory {Path(url).parent}; mount or create it")
            directory.mkdir(mode=0o700, exist_ok=True)
            if not self._root:
                _hand_over(directory)
            path = url.replace("%", "%%")
            write_text(drop_in, f'[Unit]\nRequiresMountsFor="{path}"\n\n[Service]\nReadWritePaths="{path}"\n')
        self._systemd.control("daemon-reload")

    # Files

    def _target(self, name: str) -> Path:
        is_certificate = "/" not in name and name.endswith(PEM_SUFFIXES)
        return self._configuration / "tls" / name if is_certificate else self._configuration / name

    def _check_lists(self, *, updates: bool) -> None:
        """Fill `lists`, and refuse a folder that would take a revocation back.

        Somebody may install an old copy of a folder by hand, which is without `updates`. That does no harm,
        because the machine keeps its own lists.
        """
        for name in (file for file in self._files if file.endswith(".crl")):
            installed = read_text(self._target(name)) or ""
            if drops_revocations(self._files.get(_authorities_of(name), ""), installed, self._files[name]):
                self.lists[name] = installed
        if self.lists and (updates or not all(map(self._is_old_copy, self.lists))):
            raise Refused(
                f"{self._target(min(self.lists))} has revocations that the folder lacks; append it to the "
                "folder's list in the authorities' directory, and run `clientctl deliver`"
            )

    def _is_old_copy(self, name: str) -> bool:
        """True if the installed list `name` is of the same authorities as the folder's, and has all its
        revocations."""
        authorities = self._files.get(_authorities_of(name), "")
        is_of_same = read_text(self._target(_authorities_of(name))) == authorities
        return is_of_same and not drops_revocations(authorities, self._files[name], self.lists[name])

    def _install_certificates(self, *, updates: bool) -> None:
        # Each key precedes its certificate. A program that reads between the two retries.
        for name in sorted(
            self._files, key=lambda file: (Path(file).with_suffix(""), not file.endswith(".key"))
        ):
            target, text = self._target(name), self._files[name]
            if not name.endswith(PEM_SUFFIXES) or (installed := read_text(target)) == text:
                continue
            if name in self.lists or (installed is not None and _is_newer(name, installed, text)):
                if not updates:  # a delivery expects that, because a machine may renew them
                    self.changes.append(f"kept {target}, which is newer")
                continue
            is_key = name.endswith(".key")
            write_text(target, text, 0o640 if is_key else 0o644, "raftd" if is_key and not self._root else "")
            change = f"installed {'revocation lists' if name.endswith('.crl') else 'certificates'}"
            if change not in self.changes:
                self.changes.append(change)

    def _install_settings(self, name: str, *, updates: bool) -> None:
        target, wanted = self._target(name), self._wanted(name)
        installed, delivered = read_text(target), read_text(self._delivered / name)
        if installed is not None and not updates:
            if installed != wanted:
                self.changes.append(f"kept {target}, which differs; delete it to take the folder's")
            return
        try:
            text = wanted if installed is None else merged(name, installed, delivered or wanted, wanted)
        except ValueError as error:
            raise Refused(f"{target}: {error}; correct or delete the file") from None
        mode = 0o600 if name == BACKUP_FILE else 0o644
        if text != installed:
            self._note_restart(name, installed, text)
            write_text(target, text, mode if installed is None else None)
            self.changes.append(f"{'wrote' if installed is None else 'updated'} {name}")
        # Before the first delivery, an edit of the folder cannot be told from one on this machine.
        if delivered is None and (kept := ", ".join(differences(name, text, wanted))):
            self.changes.append(f"kept its own {kept}; to take the folder's, edit {target} there")
        if wanted != delivered:
            write_text(self._delivered / name, wanted, 0o600)

    def _wanted(self, name: str) -> str:
        """Return a file of the folder as this machine is to have it."""
        is_of_node = bool(self._node) and self._units.get(name) == self._node
        try:
            return (
                without_founding(self._files[name])
                if is_of_node and _knows_new_cluster_file()
                else self._files[name]
            )
        except ValueError as error:
            raise Refused(f"the folder's {name}: {error}; correct it") from None

    def _set_data_aside(self) -> None:
        if entries := entries_of(self._data):
            aside = self._data.with_name(f"{self._data.name}.removed-{int(time.time())}")
            aside.mkdir(mode=0o700)
            for entry in entries:  # the directory itself may be a mount point
                shutil.move(entry, aside)
            self.changes.append(f"moved its data to {aside}")

    # Services

    def _note_restart(self, name: str, installed: str | None, text: str) -> None:
        """Record that a running service needs a restart for the new text of the file `name`."""
        unit = self._units.get(BACKUP_FILE if name == "clientctl.toml" else name)
        if not unit or not self._systemd.is_running(unit):
            return
        if unit != BACKUP_UNIT and installed is not None and differs_only_in_machines(installed, text):
            # A proxy follows the members, or else is told to `reconnect`.
            # A member is not harmed by listing former ones.
            is_harmless = unit == "proxyd" or (
                not adds_members(installed, text) and self._node_state() == MEMBER
            )
            if is_harmless:
                return
        self._systemd.mark_stale(unit)

    def _stale(self) -> list[str]:
        return list(filter(self._systemd.is_stale, self._units.values()))

    def _node_state(self) -> str:
        files = {entry.name for entry in entries_of(self._data)} - {_NEW_CLUSTER}
        if not self._node or not files or (_NO_DATA in files and _FORMER_MEMBER not in files):
            return EMPTY
        status = self._systemd.show(self._node, "StatusText") if self._systemd.is_running(self._node) else ""
        state = next((state for state in (FORMING, JOINING) if status.startswith(state)), MEMBER)
        # A node that forms a cluster, and would have marked an empty directory, has been restored.
        return MEMBER if state == FORMING and _knows_new_cluster_file() else state

    def _run_unit(self, verb: str, unit: str) -> None:
        if unit == BACKUP_UNIT:
            self.prepare_backup()
        try:
            self._systemd.control(verb, unit)
        except Refused as refused:
            raise Refused(f"{unit} does not start: {self._systemd.last_words(unit) or refused}") from None
        if self._systemd.is_present:
            self.changes.append(f"{verb}ed {unit}")


def unit_of(file: str) -> str:
    """Return the service that a file of the folder configures, if any."""
    units = {"clientctl.toml": "", "proxyd.toml": "proxyd", BACKUP_FILE: BACKUP_UNIT}
    return units.get(file, f"raftd@{file.removesuffix('.toml')}" if file.endswith(".toml") else "")


def _authorities_of(revocation_list: str) -> str:
    return revocation_list.replace(".crl", "-ca.crt")


def _knows_new_cluster_file() -> bool:
    """False for an earlier release, whose nodes could never found a cluster with `without_founding`."""
    try:
        return find_spec("raftd.lifecycle.founding") is not None
    except ImportError:
        return False


def _is_newer(name: str, installed: str, text: str) -> bool:
    """True if the installed file is a later version of the same certificate."""
    with suppress(ValueError):
        if name.endswith(".crt") and not name.endswith("-ca.crt"):
            old, new = (x509.load_pem_x509_certificate(pem.encode()) for pem in (installed, text))
            is_later = old.not_valid_after_utc > new.not_valid_after_utc
            is_valid_yet = old.not_valid_before_utc.timestamp() <= time.time()
            return old.public_key() == new.public_key() and is_later and is_valid_yet
    return False


def _hand_over(directory: Path) -> None:
    """Let the user raftd write to a directory. One with other files keeps its owner."""
    if not entries_of(directory):
        with suppress(OSError):  # the next check decides
            shutil.chown(directory, "raftd", "raftd")
    try:
        run("runuser", "-u", "raftd", "--", "test", "-w", str(directory))
    except Refused:
        raise Refused(f"the user raftd cannot write to {directory}; allow that") from None


def serve(action: str, identity: str, files: Mapping[str, str], root: str = "") -> None:
    """Print the reply to one request as JSON. It has `changes`, and `error` if the request failed."""
    os.umask(0o022)
    receiver = Receiver(files, root)
    try:
        reply = receiver.answer(action, identity)
    except (Refused, OSError) as error:
        reply = {"changes": receiver.changes, "error": str(error), "lists": list(receiver.lists.values())}
    print(json.dumps(reply))


def main(root: str, folder: str = "") -> int:
    """Configure this machine from `folder`, if one is given, and prepare its backup, if it has one."""
    os.umask(0o022)
    try:
        receiver = Receiver(read_folder(Path(folder)) if folder else {}, root)
        if folder:
            is_founder = receiver.is_new_node() and not Path(folder, FOUNDED_FILE).exists()
            receiver.install(updates=False)
            if is_founder:
                receiver.found()
        if os.path.exists(f"{root}/etc/raftd/{BACKUP_FILE}"):
            receiver.prepare_backup()
        receiver.start()
    except (Refused, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    for change in receiver.changes:
        print(change)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
