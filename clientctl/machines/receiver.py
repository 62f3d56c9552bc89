"""Runs on a machine, as root: installs its folder in /etc/raftd, and starts and stops its services.

`remote` sends this module along with each request, so a machine may have an earlier release. It may import
only `toml_text`, the standard library and `cryptography`. `deploy/machine.sh` runs it too:

    python -m clientctl.machines.receiver ROOT [FOLDER]
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from clientctl.machines.toml_text import with_value

BACKUP_FILE: Final = "backup.env"
BACKUP_UNIT: Final = "raftd-backup"
EMPTY, FORMING, JOINING, MEMBER = "empty", "forming", "joining", "member"
"""The states of a node. The middle ones begin its status text in systemd."""
_LISTS: Final = ("initial-cluster", "endpoints")
_BACKUP_URL: Final = re.compile(r"""^[ \t]*BACKUP_URL[ \t]*=[ \t]*["']?([^\s"']*).*$""", re.MULTILINE)
_VARIABLE: Final = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:"(?:[^"\\]|\\.)*"|'[^']*')?(?:\\.|[^\n])*\n?""", re.MULTILINE | re.DOTALL
)
_PEM: Final = re.compile("-----BEGIN [^-]+-----[^-]+-----END [^-]+-----")
_SERVICE_CHECK: Final = "clientctl.backup.service_check"


class Refused(Exception):
    """The text is a one-line message for the operator."""


def read_folder(folder: Path) -> dict[str, str]:
    """Return the files that a machine gets of its folder, by relative path."""
    patterns = ("*.key", "*.cr[tl]", "operator/*.key", "operator/*.crt", "*.toml", BACKUP_FILE)
    paths = [path for pattern in patterns for path in sorted(folder.glob(pattern))]
    return {str(path.relative_to(folder)): _read(path) or "" for path in paths}


def backup_url(text: str) -> str:
    """Return the URL in the text of a backup.env."""
    return str(["", *_BACKUP_URL.findall(text)][-1])


def with_backup_url(text: str, url: str) -> str:
    if backup_url(text) == url:
        return text
    changed, count = _BACKUP_URL.subn(lambda _: f"BACKUP_URL={url}", text)
    return changed if count else f"BACKUP_URL={url}\n{text}"


def lists_by(authorities: str, text: str) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a PEM text that one of the authorities has signed."""
    lists = []
    for pem, part in product(_PEM.findall(authorities), _PEM.findall(text)):
        with suppress(ValueError, TypeError):  # a damaged part revokes nothing
            key: Any = x509.load_pem_x509_certificate(pem.encode()).public_key()
            if (listed := x509.load_pem_x509_crl(part.encode())).is_signature_valid(key):
                lists.append(listed)
    return lists


def revoked_by(authorities: str, text: str) -> set[int]:
    """Return the serial numbers in `lists_by`."""
    return {revoked.serial_number for it in lists_by(authorities, text) for revoked in it}


def drops_revocations(authorities: str, installed: str, text: str) -> bool:
    """True if the lists `text` lack a revocation of `installed` by an authority that remains trusted."""
    return not revoked_by(authorities, installed) <= revoked_by(authorities, text)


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
        self._configuration = Path(f"{root}/etc/raftd")
        self._delivered = self._configuration / "delivered"
        """The folder's settings as of the last delivery, by which local edits are recognized."""
        self._restarts = Path(f"{root}/run/raftd-delivery")
        """For each unit whose settings have changed, the id of its invocation at that time."""
        self._units = {name: unit for name in files if (unit := _unit_of(name))}
        self._node = next((it for it in self._units.values() if it.startswith("raftd@")), "")
        self._data = Path(f"{root}/var/lib/raftd/{self._node.removeprefix('raftd@')}")

    def answer(self, action: str, identity: str) -> dict[str, Any]:
        """Carry out a request of `delivery` for the machine with this identity, and return the reply."""
        known = _read(self._delivered / "identity")
        has_its_keys = any(_read(self._target(it)) == self._files[it] for it in self._files if ".key" in it)
        if action == "retire" and not (known == identity if known else has_its_keys):
            return {"changes": ["left alone: the machine at its address has other keys"]}
        if known not in (None, identity):
            raise Refused(
                f"this machine is {known}; correct the address, or delete {self._delivered} there to reuse it"
            )
        if action == "install":
            self.install(updates=True)
            _write(self._delivered / "identity", identity)
        else:
            getattr(self, action)()
        return {"changes": self.changes, "node": self._node_state(), "stale": self._stale()}

    def install(self, *, updates: bool) -> None:
        """Install the certificates and the missing settings. With `updates`, also change existing ones."""
        self._check_lists(updates=updates)
        self._install_certificates()
        for name in (it for it in self._files if it.endswith((".toml", ".env"))):
            self._install_settings(name, updates=updates)
        profile = Path(f"{self._root}/etc/profile.d/raftd-clientctl.sh")
        _write(profile, "export CLIENTCTL_CONFIG_FILE=/etc/raftd/clientctl.toml\n")
        if updates and BACKUP_FILE not in self._files and (self._delivered / BACKUP_FILE).exists():
            self._systemctl("disable", "--now", BACKUP_UNIT)
            (self._delivered / BACKUP_FILE).unlink()
            self.changes.append(f"stopped {BACKUP_UNIT}")

    def start(self) -> None:
        """Enable the services, and start those that are not running."""
        for unit in self._units.values():
            if not self._is_running(unit):
                self._run_unit("start", unit)
            if self._show(unit, "UnitFileState") != "enabled":
                self._systemctl("enable", unit)

    def stop(self) -> None:
        """Stop the services that run with outdated settings."""
        for unit in self._stale():
            self._systemctl("stop", unit)

    def restart(self) -> None:
        """Restart the services that run with outdated settings."""
        for unit in self._stale():
            self._run_unit("restart", unit)

    def join(self) -> None:
        """Start the node so that it can join. The caller knows that it is no member."""
        if self._node_state() == MEMBER:
            self._systemctl("stop", self._node)
            self._set_data_aside()
        self.restart()
        self.start()

    def retire(self) -> None:
        """Stop the services for good, and delete their keys and settings. A node's data is set aside."""
        for name, unit in self._units.items():
            if (self._configuration / name).exists():
                self._systemctl("disable", "--now", unit)
                self.changes.append(f"stopped {unit}")
        if (self._delivered / BACKUP_FILE).exists():
            self._systemctl("disable", "--now", BACKUP_UNIT)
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
        url = backup_url(_read(file) or "")
        if find_spec(_SERVICE_CHECK):  # earlier releases have none
            url = _run(sys.executable, "-I", "-m", _SERVICE_CHECK, str(file))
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
            _write(drop_in, f'[Unit]\nRequiresMountsFor="{path}"\n\n[Service]\nReadWritePaths="{path}"\n')
        self._systemctl("daemon-reload")

    # Files

    def _target(self, name: str) -> Path:
        is_certificate = "/" not in name and name.endswith((".key", ".crt", ".crl"))
        return self._configuration / "tls" / name if is_certificate else self._configuration / name

    def _check_lists(self, *, updates: bool) -> None:
        """Fill `lists`, and refuse the folder if there are any. Without `updates`, it may be merely older."""
        is_older = not updates
        for name in (it for it in self._files if it.endswith(".crl")):
            trusted = name.replace(".crl", "-ca.crt")
            authorities, installed = self._files.get(trusted, ""), _read(self._target(name)) or ""
            if drops_revocations(authorities, installed, self._files[name]):
                self.lists[name] = installed
                is_older &= _read(self._target(trusted)) == authorities
                is_older &= not drops_revocations(authorities, self._files[name], installed)
        if self.lists and not is_older:
            raise Refused(
                f"{self._target(min(self.lists))} has revocations that the folder lacks; append it to the "
                "folder's list in the authorities' directory, and run `clientctl deliver`"
            )

    def _install_certificates(self) -> None:
        # Each key precedes its certificate. A program that reads between the two retries.
        for name in sorted(self._files, key=lambda it: (Path(it).with_suffix(""), not it.endswith(".key"))):
            target, text = self._target(name), self._files[name]
            if not name.endswith((".key", ".crt", ".crl")) or (installed := _read(target)) == text:
                continue
            if name in self.lists or (installed is not None and _is_newer(name, installed, text)):
                self.changes.append(f"kept {target}, which is newer")
                continue
            is_key = name.endswith(".key")
            _write(target, text, 0o640 if is_key else 0o644, "raftd" if is_key and not self._root else "")
            change = f"installed {'revocation lists' if name.endswith('.crl') else 'certificates'}"
            if change not in self.changes:
                self.changes.append(change)

    def _install_settings(self, name: str, *, updates: bool) -> None:
        target, wanted = self._target(name), self._files[name]
        installed, delivered = _read(target), _read(self._delivered / name)
        if installed is not None and not updates:
            if installed != wanted:
                self.changes.append(f"kept {target}, which differs; delete it to take the folder's")
            return
        try:
            text = wanted if installed is None else _merged(name, installed, delivered or wanted, wanted)
        except ValueError as error:
            raise Refused(f"{target}: {error}; correct or delete the file") from None
        mode = 0o600 if name == BACKUP_FILE else 0o644
        if text != installed:
            self._note_restart(name, installed, text)
            _write(target, text, mode if installed is None else None)
            self.changes.append(f"{'wrote' if installed is None else 'updated'} {name}")
        # Before the first delivery, an edit of the folder cannot be told from one on this machine.
        if delivered is None and (kept := ", ".join(_differences(name, text, wanted))):
            self.changes.append(f"kept its own {kept}; to take the folder's, edit {target} there")
        if wanted != delivered:
            _write(self._delivered / name, wanted, 0o600)

    def _set_data_aside(self) -> None:
        if entries := _entries(self._data):
            aside = self._data.with_name(f"{self._data.name}.removed-{int(time.time())}")
            aside.mkdir(mode=0o700)
            for entry in entries:  # the directory itself may be a mount point
                shutil.move(entry, aside)
            self.changes.append(f"moved its data to {aside}")

    # Services

    def _note_restart(self, name: str, installed: str | None, text: str) -> None:
        """Record that a running service needs a restart for the new text of the file `name`."""
        unit = self._units.get(BACKUP_FILE if name == "clientctl.toml" else name)
        if not unit or not self._is_running(unit):
            return
        if unit != BACKUP_UNIT and installed is not None:
            before, after = tomllib.loads(installed), tomllib.loads(text)
            listed, wanted = (set(str(it.get("initial-cluster")).split(",")) for it in (before, after))
            # A proxy follows the members by itself, and a member is not harmed by listing former ones.
            if unit == "proxyd" or (wanted <= listed and self._node_state() == MEMBER):
                lists = dict.fromkeys(_LISTS)
                if before | lists == after | lists:
                    return
        _write(self._restarts / unit, self._show(unit, "InvocationID"))

    def _stale(self) -> list[str]:
        noted = {unit: text for unit in self._units.values() if (text := _read(self._restarts / unit))}
        return [it for it in noted if self._is_running(it) and noted[it] == self._show(it, "InvocationID")]

    def _node_state(self) -> str:
        if not self._node or not _entries(self._data):
            return EMPTY
        status = self._show(self._node, "StatusText") if self._is_running(self._node) else ""
        return next((it for it in (FORMING, JOINING) if status.startswith(it)), MEMBER)

    def _run_unit(self, verb: str, unit: str) -> None:
        if unit == BACKUP_UNIT:
            self.prepare_backup()
        try:
            self._systemctl(verb, unit)
        except Refused:
            raise Refused(f"{unit} does not start; `journalctl -u {unit}` says why") from None
        if self._has_systemd:
            self.changes.append(f"{verb}ed {unit}")

    def _is_running(self, unit: str) -> bool:
        return self._show(unit, "ActiveState") == "active"

    def _show(self, unit: str, what: str) -> str:
        return self._systemctl("show", "--value", f"--property={what}", unit)

    def _systemctl(self, *arguments: str) -> str:
        return _run("systemctl", "--quiet", *arguments) if self._has_systemd else ""

    @property
    def _has_systemd(self) -> bool:
        return not self._root and os.path.isdir("/run/systemd/system")


def _unit_of(file: str) -> str:
    """Return the service that a file of the folder configures, if any."""
    units = {"clientctl.toml": "", "proxyd.toml": "proxyd", BACKUP_FILE: BACKUP_UNIT}
    return units.get(file, f"raftd@{file.removesuffix('.toml')}" if file.endswith(".toml") else "")


def _merged(name: str, installed: str, delivered: str, wanted: str) -> str:
    """Return the installed text with the folder's lists of machines, and with what else has changed in the
    folder since the last delivery. Raises ValueError."""
    if name == BACKUP_FILE:
        return wanted if installed == delivered else _merged_variables(installed, delivered, wanted)
    before, after = tomllib.loads(delivered), tomllib.loads(wanted)
    spellings = {key.replace("_", "-"): key for key in tomllib.loads(installed)}
    for key in {**before, **after}:
        if key in _LISTS or before.get(key) != after.get(key):
            installed = with_value(installed, (spellings.get(key, key),), after.get(key))
    merged, key = tomllib.loads(installed), "initial-advertise-peer-urls"
    if key in after and (own := merged.get(key, merged.get("listen-peer-urls"))) != after[key]:
        raise ValueError(f"its peer URL is {own}, but the other nodes are told {after[key]}")
    return installed


def _merged_variables(installed: str, delivered: str, wanted: str) -> str:
    """Like `_merged`, for an environment file."""
    present, before, after = map(_variables, (installed, delivered, wanted))
    changed = {
        name: f"{after[name]}\n" if name in after else ""
        for name in before | after
        if before.get(name) != after.get(name)
    }
    text = _VARIABLE.sub(lambda it: changed.get(it[1], it[0]), installed)
    added = "".join(line for name, line in changed.items() if name not in present)
    return text + ("\n" if added and not text.endswith("\n") else "") + added


def _variables(text: str) -> dict[str, str]:
    return {it[1]: it[0].rstrip() for it in _VARIABLE.finditer(text)}


def _differences(name: str, installed: str, wanted: str) -> list[str]:
    """Return the settings of `wanted` that the installed text lacks, or has with another value."""
    if installed == wanted:
        return []
    own, given = (
        _variables(text)
        if name == BACKUP_FILE
        else {key.replace("_", "-"): value for key, value in tomllib.loads(text).items()}
        for text in (installed, wanted)
    )
    return [key for key in given if own.get(key) != given[key]]


def _is_newer(name: str, installed: str, text: str) -> bool:
    """True if the installed file is a later version of the same certificate."""
    with suppress(ValueError):
        if name.endswith(".crt") and not name.endswith("-ca.crt"):
            old, new = (x509.load_pem_x509_certificate(it.encode()) for it in (installed, text))
            return old.public_key() == new.public_key() and old.not_valid_after_utc > new.not_valid_after_utc
    return False


def _entries(directory: Path) -> list[Path]:
    """Return what is in a directory, other than what an empty file system has."""
    return [it for it in directory.iterdir() if it.name != "lost+found"] if directory.is_dir() else []


def _hand_over(directory: Path) -> None:
    """Let the user raftd write to a directory. One with other files keeps its owner."""
    if not _entries(directory):
        with suppress(OSError):  # the next check decides
            shutil.chown(directory, "raftd", "raftd")
    try:
        _run("runuser", "-u", "raftd", "--", "test", "-w", str(directory))
    except Refused:
        raise Refused(f"the user raftd cannot write to {directory}; allow that") from None


def _run(*argv: str) -> str:
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Refused(" ".join(done.stderr.split()) or f"{' '.join(argv)} failed")
    return done.stdout.strip()


def _read(path: Path) -> str | None:
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    is_wide = content.startswith((b"\xff\xfe", b"\xfe\xff"))
    return content.decode("utf-16" if is_wide else "utf-8-sig", "replace")


def _write(path: Path, text: str, mode: int | None = 0o644, group: str = "") -> None:
    """Replace a file atomically, unless it has this text. Without `mode`, it keeps its mode and owner."""
    if _read(path) == text:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f".{path.name}.new")
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(text.encode())
        file.flush()
        if mode is None:
            old = path.stat()
            os.fchown(file.fileno(), old.st_uid, old.st_gid)
            mode = old.st_mode & 0o777
        if group:
            shutil.chown(new, group=group)
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    new.replace(path)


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
            receiver.install(updates=False)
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
