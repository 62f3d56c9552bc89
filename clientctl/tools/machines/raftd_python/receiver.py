"""Runs on a machine, as root: installs its folder in /etc/raftd, and starts and stops its services.

`deploy/machine.sh` runs it too:

    python -m clientctl.tools.machines.raftd_python.receiver ROOT [FOLDER]
"""

import math
import os
import shutil
import sys
import time
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from itertools import batched
from pathlib import Path
from typing import Any, Final, NamedTuple

from clientctl.tools.machines.raftd_python.certificate_files import NAMES, CertificateFiles
from clientctl.tools.machines.raftd_python.folder import (
    CLIENT_FILE,
    PROXY_FILE,
    TARGETS_FILE,
    proxyd_count,
    read_folder,
    unit_of,
    units_of,
)
from clientctl.tools.machines.raftd_python.nginx import (
    CONFIGURATION_FILE,
    COUNT_FILE,
    COUNTS,
    DROP_IN,
    HEADER,
    UNIT,
    configuration,
    instance_settings,
    instances,
    lack_of_memory,
    unit_settings,
)
from clientctl.tools.machines.raftd_python.retention import Settings, retention_in
from clientctl.tools.machines.raftd_python.settings_files import (
    BACKUP_FILE,
    adds_members,
    differences,
    differs_only_in_machines,
    merged,
    without_bootstrap,
)
from clientctl.tools.machines.system_python import journal, undoing
from clientctl.tools.machines.system_python.host import (
    NEW_CLUSTER,
    Refused,
    entries_of,
    has_data,
    memory_mib,
    read_text,
    run,
    write_text,
)
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT, Systemd

EMPTY, FORMING, JOINING, MEMBER = "empty", "forming", "joining", "member"
"""The states of a node. While a node is FORMING or JOINING, its status text in systemd begins with that
word."""
BOOTSTRAPPED_FILE: Final = "founded"
"""This file exists in the CAs' directory, and in each node's folder, once a delivery has seen the
cluster run."""
LEFT_ALONE: Final = "left alone: the machine at its address has other keys"
RESTART_ROUNDS_MAX: Final = 4
"""After the first proxyd behind NGINX, the others restart in at most this many groups, so that the whole
restart takes under a minute."""
_SERVICE_CHECK: Final = "clientctl.tools.backup.service_check"


class Request(StrEnum):
    """What `deliver` can ask of a machine. Most are methods of `Receiver`."""

    PREVIEW = "preview"
    INSTALL = "install"
    TAKE_OVER = "take-over"
    """Install, even over other CAs."""
    START = "start"
    STOP = "stop"
    RESTART = "restart"
    RECONNECT = "reconnect"
    FOUND = "found"
    JOIN = "join"
    RETIRE = "retire"


class _Edit(NamedTuple):
    path: Path
    text: str
    mode: int | None = 0o644
    report: str = ""
    outdates: Sequence[str] = ()
    """The running services that need a restart for it."""


class Receiver:
    """Carries out requests on this machine. With a `root` directory, it changes only files below that
    directory, and no services. `changes` describes what has been done. `outdated` has the invocations of the
    services that need a restart for another reason than their settings.

    Methods may raise Refused or OSError.
    """

    def __init__(
        self, files: Mapping[str, str], root: str = "", outdated: Mapping[str, str] = frozendict()
    ) -> None:
        self.changes: list[str] = []
        self.started: dict[str, str] = {}
        """The invocation of each service that was started or restarted; empty for a service that has failed
        to start."""
        self._outdated_invocations = outdated
        self._files = files
        self._root = root
        self._systemd = Systemd(root)
        self._settings_directory = Path(f"{root}/etc/raftd")
        self._delivered_directory = self._settings_directory / "delivered"
        """The folder's settings as of the last delivery, by which local edits are recognized."""
        self._units = units_of(files)
        self._node_unit = next((unit for unit in self._units.values() if unit.startswith("raftd@")), "")
        self._data_directory = Path(f"{root}/var/lib/raftd/{self._node_unit.removeprefix('raftd@')}")
        self._nginx_unit_file = Path(f"{root}/etc/systemd/system/{NGINX_UNIT}.service")
        self._drop_in = self._nginx_unit_file.parent / DROP_IN
        self._proxyd_instances = list(instances(proxyd_count(files)).values())
        self._certificates = CertificateFiles(
            files, self._settings_directory / "tls", self._settings_directory / "operator"
        )

    def answer(self, action: str, identity: str) -> dict[str, Any]:
        """Carry out a `Request` for the machine with this identity, and return the reply."""
        request = Request(action)
        recorded_identity = read_text(self._delivered_directory / "identity")
        has_its_keys = any(
            self._certificates.installed[name] == text
            for name, text in self._files.items()
            if name.endswith(".key")
        )
        is_ours = (
            (recorded_identity == identity and not self._certificates.foreign)
            if recorded_identity
            else has_its_keys
        )
        if request is Request.RETIRE and not is_ours:
            return {"changes": [LEFT_ALONE]}
        if recorded_identity not in (None, identity):
            raise Refused(
                f"this machine is {recorded_identity}; correct the address, or delete "
                f"{self._delivered_directory} there to reuse it"
            )
        if request is Request.PREVIEW:
            return self.preview()
        if request in (Request.INSTALL, Request.TAKE_OVER):
            self.install(updates=True, takes_over=request is Request.TAKE_OVER)
            write_text(self._delivered_directory / "identity", identity)
        else:
            handlers = {
                Request.START: self.start,
                Request.STOP: self.stop,
                Request.RESTART: self.restart,
                Request.RECONNECT: self.reconnect,
                Request.FOUND: self.found,
                Request.JOIN: self.join,
                Request.RETIRE: self.retire,
            }
            handlers[request]()
        return {"changes": self.changes, "node": self._node_state(), "stale": self._stale_units()}

    def preview(self) -> dict[str, Any]:
        """Return what `install` and `start` would change, as the fields of `remote.Reply`."""
        certificates = self._certificates
        systemd = self._systemd
        error = ""
        try:
            self._check_keys()
            edits = self._plan_edits(updates=True)
        except Refused as refused:
            edits, error = [], str(refused)
        units = self._units.values() if systemd.is_present else ()
        stale = {*self._stale_units(), *(unit for edit in edits for unit in edit.outdates)}
        retention, coming_retention = self._retention(edits)
        return {
            "error": error,
            "node": self._node_state(),
            "files": [*certificates.changed, *dict.fromkeys(edit.path.name for edit in edits)],
            "lists": [certificates.installed[name] for name in certificates.shrinking],
            "stale": [unit for unit in units if unit in stale],
            "stopped": [
                unit for unit in units if not (systemd.is_running(unit) and systemd.is_enabled(unit))
            ],
            "surplus": [*self._surplus_proxies().values(), *([BACKUP_UNIT] if self._ends_backup() else [])],
            "retention": retention,
            "coming_retention": coming_retention,
        }

    def install(self, *, updates: bool, takes_over: bool = False) -> None:
        """Install the certificates and the missing settings. With `updates`, also change existing ones."""
        self._install_certificates(updates=updates, takes_over=takes_over)
        for edit in self._plan_edits(updates=updates):
            self._apply_edit(edit)
        if updates and self._ends_backup():
            self._systemd.control("disable", "--now", BACKUP_UNIT)
            (self._delivered_directory / BACKUP_FILE).unlink()
            self.changes.append(f"stopped {BACKUP_UNIT}")

    def start(self) -> None:
        """Enable the services, and start any that are not running. Then remove the proxyd or NGINX services
        that they replace."""
        surplus = self._surplus_proxies()
        # The first proxyd behind NGINX uses the same metrics port as a proxyd without NGINX, so those two
        # cannot run together. The other instances serve during the switch.
        first, *others = instances(proxyd_count(self._files) or 1).values()
        if "proxyd" in surplus.values():
            for unit in others:
                self._start(unit)
            self._hand_ports_over(["proxyd"], NGINX_UNIT)
        elif NGINX_UNIT in surplus.values():
            self._hand_ports_over([first, NGINX_UNIT], "proxyd")
        for unit in self._units.values():
            self._start(unit)
        self._remove_proxies(surplus)
        self._stand_in_for_proxyd()

    def stop(self) -> None:
        """Stop the services that run with outdated settings."""
        for unit in self._stale_units():
            self._systemd.control("stop", unit)

    def restart(self) -> None:
        """Restart the services that run with outdated settings."""
        self.reload_nginx()
        for unit in self._stale_units():
            self._run_unit("restart", unit)

    def reload_nginx(self) -> None:
        """Give NGINX its new configuration, if it has one, and move all clients to its new workers.

        NGINX's old workers keep serving their connections with the old configuration. Restarting each proxyd
        ends those connections gracefully, and the clients reconnect to the new workers.
        """
        if NGINX_UNIT in self._stale_units():
            for unit in self._proxyd_instances:
                self._systemd.mark_stale(unit)
            self._systemd.raise_file_limit(NGINX_UNIT)
            self._systemd.reload(NGINX_UNIT)
            self.changes.append(f"reloaded {NGINX_UNIT}")
            self._restart_instances()
            self._stand_in_for_proxyd()

    def reconnect(self) -> None:
        """Restart each proxyd, so that it looks for its cluster at its endpoints."""
        for unit in self._units.values():
            if unit.startswith("proxyd"):
                self._run_unit("restart", unit)

    def found(self) -> None:
        """Let the node found a cluster at its next start. The caller knows that there is none."""
        self._systemd.control("stop", self._node_unit)
        if self._node_state() != EMPTY:
            raise Refused(
                f"{self._data_directory} already contains data, so it cannot bootstrap a cluster; move it "
                "aside"
            )
        self._data_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_text(self._data_directory / NEW_CLUSTER, "")

    def is_new_node(self) -> bool:
        """True if the folder is a node's, and this machine has neither its settings nor its data."""
        settings = self._settings_directory / f"{self._data_directory.name}.toml"
        return bool(self._node_unit) and not settings.exists() and not entries_of(self._data_directory)

    def join(self) -> None:
        """Start the node so that it can join. The caller has checked that the node is not a member."""
        if self._node_state() == MEMBER:
            self._systemd.control("stop", self._node_unit)
            self._set_data_aside()
        self.restart()
        self.start()

    def retire(self) -> None:
        """Stop the services permanently, and delete their keys and settings. A node's data is set aside."""
        self._remove_proxies(self._installed_nginx_units())
        for name in self._files:
            if (unit := unit_of(name)) and (self._settings_directory / name).exists():
                self._systemd.control("disable", "--now", unit)
                self.changes.append(f"stopped {unit}")
        if (self._delivered_directory / BACKUP_FILE).exists():
            self._systemd.control("disable", "--now", BACKUP_UNIT)
        if self._node_unit:
            self._set_data_aside()
        for name in self._files:
            path = self._certificates.path(name) if name in NAMES else self._settings_directory / name
            path.unlink(missing_ok=True)
        for directory in (self._delivered_directory, self._systemd.records):
            shutil.rmtree(directory, ignore_errors=True)
        self.changes.append("deleted its keys and settings")

    def prepare_backup(self) -> None:
        """Check backup.env, hide it from other users, and let the service write to the directory in it."""
        file = self._settings_directory / BACKUP_FILE
        file.chmod(file.stat().st_mode & 0o700)
        url = run(sys.executable, "-I", "-m", _SERVICE_CHECK, str(file))
        drop_in = Path(f"{self._root}/etc/systemd/system/{BACKUP_UNIT}.service.d/directory.conf")
        if url.startswith("/") and not f"{url}/".startswith("/var/lib/raftd-backup/"):
            directory = Path(self._root + url)
            if not directory.parent.is_dir():
                raise Refused(f"the backup needs the directory {Path(url).parent}; mount or create it")
            directory.mkdir(mode=0o700, exist_ok=True)
            if not self._root:
                _make_writable_for_raftd(directory)
            path = url.replace("%", "%%")
            write_text(drop_in, f'[Unit]\nRequiresMountsFor="{path}"\n\n[Service]\nReadWritePaths="{path}"\n')
        else:
            drop_in.unlink(missing_ok=True)
        self._systemd.control("daemon-reload")

    # Files

    def _check_keys(self) -> None:
        if mismatches := self._certificates.mismatches():
            raise Refused(f"the folder's {mismatches[0]}; give it new ones with `clientctl certs renew`")

    def _install_certificates(self, *, updates: bool, takes_over: bool) -> None:
        """Install the certificates, unless the folder would drop revocations. An installation by hand, which
        has no `updates`, may use an old copy of the folder. That is allowed, because the machine keeps its
        newer revocation lists."""
        certificates = self._certificates
        if certificates.shrinking and (
            updates or not all(map(certificates.is_old_copy, certificates.shrinking))
        ):
            raise Refused(
                f"{certificates.path(certificates.shrinking[0])} has revocations that are missing from the "
                "folder; append it to the folder's list in the `authorities` directory, and run `clientctl "
                "deliver`"
            )
        certificates.install("" if self._root else "raftd", takes_over=takes_over)
        kinds = (
            "revocation lists" if name.endswith(".crl") else "certificates" for name in certificates.changed
        )
        self.changes += [f"installed {kind}" for kind in dict.fromkeys(kinds)]
        if not updates:  # in a delivery, newer files are normal: they come from the daily renewal
            self.changes += [
                f"kept {certificates.path(name)}, which is newer"
                for name in (*certificates.shrinking, *certificates.newer)
            ]
        self._check_keys()

    def _plan_edits(self, *, updates: bool) -> list[_Edit]:
        """Return the settings to write, without changing any."""
        profile = Path(f"{self._root}/etc/profile.d/raftd-clientctl.sh")
        export = f"export CLIENTCTL_CONFIG_FILE=/etc/raftd/{CLIENT_FILE}\n"
        edits = [_Edit(profile, export)] if CLIENT_FILE in self._files else []
        if TARGETS_FILE in self._files:
            edits.append(_Edit(self._settings_directory / TARGETS_FILE, self._files[TARGETS_FILE]))
        for name in (file for file in self._files if file.endswith((".toml", ".env"))):
            try:
                edits += self._plan_edits_of(name, updates=updates)
            except ValueError as error:
                raise Refused(
                    f"{self._settings_directory / name}: {error}; correct or delete the file"
                ) from None
        return [edit for edit in edits if read_text(edit.path) != edit.text]

    def _plan_edits_of(self, name: str, *, updates: bool) -> Iterator[_Edit]:
        """Work out the changes to the settings file `name`. Raises ValueError for invalid settings."""
        target = self._settings_directory / name
        wanted = self._wanted_text(name)
        installed, delivered = read_text(target), read_text(self._delivered_directory / name)
        if installed is not None and not updates:
            text = installed
            if installed != wanted:
                self.changes.append(f"kept {target}, which differs; delete it to use the folder's version")
        else:
            text = wanted if installed is None else merged(name, installed, delivered or wanted, wanted)
            yield self._settings_edit(name, text)
            # Before the first delivery, an edit of the folder cannot be told from one on this machine.
            kept_settings = ", ".join(differences(name, text, wanted)) if delivered is None else ""
            report = ""
            if kept_settings:
                report = f"kept its own {kept_settings}; to use the folder's value, edit {target} there"
            yield _Edit(self._delivered_directory / name, wanted, 0o600, report)
        if name == PROXY_FILE and self._proxyd_instances:
            yield from self._edits_for_nginx(text)

    def _retention(self, edits: Iterable[_Edit]) -> tuple[dict[str, Settings], dict[str, Settings]]:
        """Return how much the services keep now, and after these edits."""
        paths = [
            self._settings_directory / name for name in (BACKUP_FILE, f"{self._data_directory.name}.toml")
        ]
        installed = {path.name: text for path in paths if (text := read_text(path)) is not None}
        coming = installed | {edit.path.name: edit.text for edit in edits if edit.path in paths}
        if not ((self._delivered_directory / BACKUP_FILE).exists() or self._systemd.is_enabled(BACKUP_UNIT)):
            installed.pop(BACKUP_FILE, None)  # the file is left over from a backup that has moved
        if BACKUP_FILE not in self._files:
            coming.pop(BACKUP_FILE, None)
        return retention_in(installed, self._root), retention_in(coming, self._root)

    def _edits_for_nginx(self, settings: str) -> Iterator[_Edit]:
        count = len(self._proxyd_instances)
        total_mib = memory_mib(root=self._root)
        is_growing = self._proxyd_instances[-1] not in self._installed_nginx_units().values()
        if is_growing and total_mib and (lack := lack_of_memory(count, total_mib)):
            raise Refused(lack)
        running = list(filter(self._systemd.is_running, self._proxyd_instances))
        edits = [
            self._settings_edit(file, instance_settings(settings, n))
            for n, file in enumerate(instances(count))
        ]
        yield _Edit(self._drop_in, unit_settings(settings, count), outdates=running)
        yield from edits
        yield _Edit(self._nginx_unit_file, UNIT)
        address = tomllib.loads(self._files[PROXY_FILE])["listen-addr"]
        yield self._settings_edit(CONFIGURATION_FILE, configuration(address, count))
        yield _Edit(self._delivered_directory / COUNT_FILE, self._files[COUNT_FILE])

    def _apply_edit(self, edit: _Edit) -> None:
        for unit in edit.outdates:
            paths = (
                () if _only_moves_endpoints(edit) else (edit.path, self._delivered_directory / edit.path.name)
            )
            undoing.keep_settings(self._systemd, unit, paths)
            self._systemd.mark_stale(unit)
        write_text(edit.path, edit.text, edit.mode)
        if edit.path in (self._nginx_unit_file, self._drop_in):
            self._systemd.control("daemon-reload")
        if edit.report:
            self.changes.append(edit.report)

    def _settings_edit(self, name: str, text: str) -> _Edit:
        target = self._settings_directory / name
        installed = read_text(target)
        unit = self._unit_outdated_by(name, installed, text) if text != installed else ""
        outdates = [unit] if unit else []
        if installed is None:
            mode = 0o600 if name == BACKUP_FILE else 0o644
            return _Edit(target, text, mode, f"wrote {target.name}", outdates)
        return _Edit(target, text, mode=None, report=f"updated {target.name}", outdates=outdates)

    def _wanted_text(self, name: str) -> str:
        """Return a file of the folder as this machine is to have it."""
        is_of_node = bool(self._node_unit) and self._units.get(name) == self._node_unit
        try:
            return without_bootstrap(self._files[name]) if is_of_node else self._files[name]
        except ValueError as error:
            raise Refused(f"the folder's {name}: {error}; correct it") from None

    def _set_data_aside(self) -> None:
        if entries := entries_of(self._data_directory):
            aside = self._data_directory.with_name(f"{self._data_directory.name}.removed-{int(time.time())}")
            aside.mkdir(mode=0o700)
            for entry in entries:  # the directory itself may be a mount point
                shutil.move(entry, aside)
            self.changes.append(f"moved its data to {aside}")

    # Services

    def _unit_outdated_by(self, name: str, installed: str | None, text: str) -> str:
        """Return the running service that needs a restart for the new text of the file `name`, if any."""
        unit = self._units.get(BACKUP_FILE if name == CLIENT_FILE else name)
        if not unit or not self._systemd.is_running(unit):
            return ""
        if (
            unit in (BACKUP_UNIT, NGINX_UNIT)
            or installed is None
            or not differs_only_in_machines(installed, text)
        ):
            return unit
        # Only the lists of machines differ. A proxy needs no restart for that, because it follows the
        # members, or else is told to `reconnect`. A member needs none if its list only loses entries.
        is_harmless = unit != self._node_unit or (
            not adds_members(installed, text) and self._node_state() == MEMBER
        )
        return "" if is_harmless else unit

    def _ends_backup(self) -> bool:
        return BACKUP_FILE not in self._files and (self._delivered_directory / BACKUP_FILE).exists()

    def _start(self, unit: str) -> None:
        # Enable first: if the start fails now, systemd's later retry may still succeed.
        if not self._systemd.is_enabled(unit):
            self._systemd.control("enable", unit)
            if self._systemd.is_running(unit):
                self.changes.append(f"enabled {unit}")
        if not self._systemd.is_running(unit):
            self._run_unit("start", unit)

    def _restart_instances(self) -> None:
        """Restart the stale proxyd instances in groups. The first instance restarts alone, so that broken
        settings stop only that one."""
        stale = list(filter(self._systemd.is_stale, self._proxyd_instances))
        size = math.ceil(len(self._proxyd_instances) / RESTART_ROUNDS_MAX)
        for group in filter(None, (stale[:1], *batched(stale[1:], size, strict=False))):
            self._run_unit("restart", *group)

    def _stand_in_for_proxyd(self) -> None:
        """Make `systemctl start proxyd` start NGINX and the proxyd instances behind it. Disabling those units
        undoes this."""
        if self._proxyd_instances:
            self._systemd.control("add-wants", "proxyd.service", *self._proxyd_instances, NGINX_UNIT)

    def _hand_ports_over(self, former: list[str], unit: str) -> None:
        """Start `unit` in place of the `former` services. If it fails to start, start the former services
        again."""
        # Enabling and disabling are slow, so they come before the port closes.
        self._systemd.control("enable", unit)
        self._systemd.control("disable", *former)
        for service in former:  # in turn, so that the clients' port closes last
            self._systemd.control("stop", service)
        try:
            self._start(unit)
        except Refused:
            self._systemd.control("disable", "--now", unit)
            self._systemd.control("enable", "--now", *former)
            raise

    def _installed_nginx_units(self) -> dict[str, str]:
        """Return the NGINX that a delivery has set up here and its proxyd, by their files."""
        units = {CONFIGURATION_FILE: NGINX_UNIT, **instances(max(COUNTS))}
        texts = {name: read_text(self._settings_directory / name) or "" for name in units}
        return {name: unit for name, unit in units.items() if texts[name].startswith(HEADER)}

    def _surplus_proxies(self) -> dict[str, str]:
        """Return the services that this proxy's folder no longer has, by their files."""
        if PROXY_FILE not in self._files:
            return {}
        present = self._installed_nginx_units()
        systemd = self._systemd
        if systemd.is_running("proxyd") or systemd.is_enabled("proxyd") or systemd.is_starting("proxyd"):
            present[PROXY_FILE] = "proxyd"
        return {name: unit for name, unit in present.items() if name not in self._units}

    def _remove_proxies(self, units: Mapping[str, str]) -> None:
        for name, unit in units.items():
            if unit != NGINX_UNIT or self._nginx_unit_file.exists():
                self._systemd.control("disable", "--now", unit)
            if unit == NGINX_UNIT:
                self._nginx_unit_file.unlink(missing_ok=True)
                self._drop_in.unlink(missing_ok=True)
                with suppress(OSError):  # the directory may also hold the operator's own files
                    self._drop_in.parent.rmdir()
                (self._delivered_directory / COUNT_FILE).unlink(missing_ok=True)
                self._systemd.control("daemon-reload")
            if name != PROXY_FILE:
                (self._settings_directory / name).unlink()
            self.changes.append(f"stopped {unit}")

    def _stale_units(self) -> list[str]:
        systemd = self._systemd
        return [
            unit
            for unit in self._units.values()
            if systemd.is_stale(unit) or systemd.still_runs(unit, self._outdated_invocations.get(unit, ""))
        ]

    def _node_state(self) -> str:
        if not self._node_unit or not has_data(self._data_directory):
            return EMPTY
        status = (
            self._systemd.show(self._node_unit, "StatusText")
            if self._systemd.is_running(self._node_unit)
            else ""
        )
        state = next((state for state in (FORMING, JOINING) if status.startswith(state)), MEMBER)
        # A node without data would have marked its directory as empty. So a node that has data and is still
        # forming a cluster has been restored, and counts as a member.
        return MEMBER if state == FORMING else state

    def _run_unit(self, verb: str, *units: str) -> None:
        if BACKUP_UNIT in units:
            self.prepare_backup()
        systemd = self._systemd
        try:
            systemd.control(verb, *units)
        except Refused as refused:
            self.started |= {
                name: systemd.invocation(name) if systemd.is_running(name) else "" for name in units
            }
            # A unit that has failed has an empty invocation, which sorts first.
            unit = min(units, key=self.started.__getitem__)
            raise Refused(f"{unit} failed to start: {journal.failure(unit) or refused}") from None
        if systemd.is_present:
            self.started |= {unit: systemd.invocation(unit) for unit in units}
            self.changes += [f"{verb}ed {unit}" for unit in units]


def _only_moves_endpoints(edit: _Edit) -> bool:
    """True if an edit changes only the endpoints in clientctl.toml. Such an edit is never undone, because the
    former machines may be gone."""
    return edit.path.name == CLIENT_FILE and differs_only_in_machines(read_text(edit.path) or "", edit.text)


def _make_writable_for_raftd(directory: Path) -> None:
    """Make sure that the user raftd can write to a directory. The directory's owner is changed only if it is
    empty."""
    if not entries_of(directory):
        with suppress(OSError):  # the next check decides
            shutil.chown(directory, "raftd", "raftd")
    try:
        run("runuser", "-u", "raftd", "--", "test", "-w", str(directory))
    except Refused:
        raise Refused(f"the user raftd cannot write to {directory}; give it write access") from None


def serve(
    action: str, identity: str, files: Mapping[str, str], outdated: Mapping[str, str]
) -> dict[str, Any]:
    """Return the reply to one request, as the fields of `remote.Reply`."""
    os.umask(0o022)
    receiver = Receiver(files, "".join(sys.argv[1:]), outdated)  # only tests give a root
    try:
        reply = receiver.answer(action, identity)
    except (Refused, OSError) as error:
        reply = {"changes": receiver.changes, "error": str(error)}
    return reply | {"started": receiver.started}


def main(root: str, folder: str = "") -> int:
    """Configure this machine from `folder`, if one is given, and prepare its backup, if it has one."""
    os.umask(0o022)
    try:
        receiver = Receiver(read_folder(Path(folder)) if folder else {}, root)
        if folder:
            may_bootstrap = receiver.is_new_node() and not Path(folder, BOOTSTRAPPED_FILE).exists()
            receiver.install(updates=False)
            if may_bootstrap:
                receiver.found()
        if os.path.exists(f"{root}/etc/raftd/{BACKUP_FILE}"):
            receiver.prepare_backup()
        receiver.start()
        receiver.reload_nginx()
    except (Refused, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    for change in receiver.changes:
        print(change)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
