"""The file `cluster.toml`, which describes a cluster's machines and people."""

import os
import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from clientctl.files.output_file import write_output
from clientctl.tools.backup.config import parse_max_size
from clientctl.tools.certificates.ca import DAYS_MAX, CertificatesRefused
from clientctl.tools.certificates.issuing import (
    CERTIFICATE_DAYS,
    DESCRIPTION_FILE,
    OPERATOR,
    Holder,
    check_holders,
)
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine, canonical, is_address
from clientctl.tools.machines.raftd_python.nginx import COUNTS
from clientctl.tools.machines.raftd_python.toml_text import as_toml, with_value
from clientctl.tools.machines.system_python.host import read_text
from clientctl.tools.users.changes import User, below
from raftd.shared.encoding.text_files import NOT_UTF_8, decode_text
from raftd.shared.existence import file_exists
from raftd.shared.settings.units import parse_duration
from raftd.shared.tls.identity import Role

DEFAULT_CLUSTER: Final = "raftd-cluster"
HOST_KEYS_FILE: Final = "known-host-keys"
"""In a machine's folder: its `host_keys`."""
_TABLES: Final = {Role.NODE: "nodes", Role.PROXY: "proxies", Role.CLIENT: "clients"}
_PEOPLE: Final = "people"
_SETTINGS: Final = (
    *("cluster", "backup", "backup-on", "backup-max-size"),
    *("ssh-user", "ssh-key", "renew-on", "lifetime", "nginx"),
)
_TEMPLATE: Final = """\
# The machines and people of a raftd cluster. After a change, run `clientctl setup` and `clientctl deliver`.
#
# List a machine as NAME = "HOST". If it has several hosts, NAME = ["HOST", "OTHER"], the first is used.
# `deliver` logs in to HOST as ssh-user, or as root if that is not set.
# To use a different SSH address, write NAME = {{ hosts = "HOST", ssh = "[USER@]OTHER" }}.
{settings}
[nodes]

[proxies]

# The machines that run your applications.
[clients]

# People, who collect their certificates themselves: NAME = "admin", or NAME = "client".
[people]
"""

_MACHINE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_HOST_NAME: Final = re.compile(r"(?![\d.]+$)[A-Za-z0-9][A-Za-z0-9.-]{0,252}")
_PORT_MAX: Final = 65535
_WITH_PORT: Final = re.compile(r"([^:]+|.*\[.+\]):\d+")
_RESERVED_NAMES: Final = re.compile(r"clientctl|proxyd(-.*)?")
"""Names that would collide with another file in /etc/raftd."""
_HIDDEN_DIRECTORIES: Final = re.compile(r"/*(/home|/root|/run/user|/tmp|/var/tmp|/dev)(/|$)")
"""Directories that raftd-backup.service cannot reach, or of which it has a private copy."""


@dataclass(frozen=True, slots=True)
class Description:
    """A cluster as `cluster.toml` describes it. `backup` is a URL or empty, and `backup_on` names the machine
    that runs the uploader. `ssh_key` is a path, `renew_on` names the machine that renews the certificates,
    and `lifetime_days` is their lifetime; each is empty or 0 if it was not chosen."""

    cluster: str
    machines: Sequence[Machine]
    people: Sequence[Holder]
    backup: str
    backup_on: str
    ssh_key: str = ""
    renew_on: str = ""
    lifetime_days: float = 0
    nginx: int = 0
    """How many proxyd run behind NGINX on each proxy's machine; 0 without NGINX."""
    backup_max_size: str = ""
    """The backup's size limit, such as 20GiB; empty for the default."""

    def of(self, role: Role) -> list[Machine]:
        return [machine for machine in self.machines if machine.role is role]

    def identity_of(self, machine: Machine) -> str:
        return f"{machine.name} of {self.cluster}"

    @property
    def certificate_days(self) -> float:
        return self.lifetime_days or CERTIFICATE_DAYS

    @property
    def holders(self) -> list[Holder]:
        return [*(machine.holder for machine in self.machines), *self.people]

    @property
    def users(self) -> list[User]:
        """Each client may read and write the keys below NAME/. Servers act as root, and have no users."""
        return [
            User(holder.name, is_admin=True)
            if holder.role is Role.ADMIN
            else User(holder.name, {below(f"{holder.name}/"): "readwrite"})
            for holder in self.holders
            if holder.role in (Role.ADMIN, Role.CLIENT)
        ]


class DescriptionFile:
    """The text of a directory's description. Changes keep its comments, and are written by `save`.

    Every method may raise InvalidSetup or OSError.
    """

    def __init__(self, directory: Path, cluster: str = DEFAULT_CLUSTER) -> None:
        """Read the file. If there is none, begin one for `cluster`."""
        self.path = directory / DESCRIPTION_FILE
        self.exists = file_exists(self.path)
        try:
            self._saved_text = decode_text(self.path.read_bytes()) if self.exists else ""
        except UnicodeError:
            raise InvalidSetup(f"{self.path} {NOT_UTF_8}") from None
        self._text = (
            self._saved_text if self.exists else _TEMPLATE.format(settings=as_toml({"cluster": cluster}))
        )

    def description(self) -> Description:
        """Return what the text describes, after checking it."""
        document = self._document()
        try:
            description = _check_description(_parse_description(document))
        except CertificatesRefused as refused:
            raise InvalidSetup(f"{self.path}: {refused}" if self.exists else str(refused)) from None
        machines = [
            replace(machine, host_keys=host_keys_in(self.path.parent / machine.name))
            for machine in description.machines
        ]
        return replace(description, machines=machines)

    def set(self, setting: str, value: str | int | None) -> None:
        """Change a setting, or remove it with None."""
        self._set_value((setting,), value)

    def set_ssh(self, name: str, destination: str) -> None:
        """Change where a machine gets its deliveries."""
        document = self._document()
        for role, table in _TABLES.items():
            if name in document.get(table, {}):
                self.add(_parse_machine(name, role, document[table][name], "").holder, destination)
                return
        raise InvalidSetup(f"--ssh {name}: there is no such machine; add it with --node, --proxy or --client")

    def add(self, holder: Holder, ssh: str | None = None) -> None:
        """Add a machine or change its hosts; without hosts, add a person. `ssh` replaces the default
        destination."""
        document = self._document()
        if holder.role is Role.ADMIN or (holder.role is Role.CLIENT and not holder.hosts):
            if holder.role is Role.ADMIN or holder.name not in document.get(_TABLES[Role.CLIENT], {}):
                self._set_value((_PEOPLE, holder.name), str(holder.role))
            return
        table = _TABLES[holder.role]
        old_entry = document.get(table, {}).get(holder.name)
        if ssh is None and isinstance(old_entry, dict):
            ssh = old_entry.get("ssh")
        hosts = holder.hosts[0] if len(holder.hosts) == 1 else list(holder.hosts)
        is_default = ssh is None or ssh == ssh_destination(None, holder.hosts, document.get("ssh-user", ""))
        self._set_value((table, holder.name), hosts if is_default else {"hosts": hosts, "ssh": ssh})

    def remove(self, name: str) -> bool:
        """Remove a machine or person. Returns False if there is none of that name."""
        document = self._document()
        tables = [table for table in (*_TABLES.values(), _PEOPLE) if name in document.get(table, {})]
        for table in tables:
            self._set_value((table, name), None)
        for setting in ("backup-on", "renew-on"):
            if document.get(setting) == name:
                self._set_value((setting,), None)
        return bool(tables)

    def save(self) -> None:
        if self._text != self._saved_text:
            write_output(self.path, self._text.encode(), 0o644)
            self._saved_text, self.exists = self._text, True

    def _document(self) -> dict[str, Any]:
        try:
            document = tomllib.loads(self._text)
        except (ValueError, RecursionError) as error:
            raise InvalidSetup(f"{self.path} is not valid TOML: {error}") from None
        tables = (*_TABLES.values(), _PEOPLE)
        for key, value in document.items():
            if key not in (*_SETTINGS, *tables):
                valid_keys = ", ".join((*_SETTINGS, *(f"[{table}]" for table in tables)))
                raise InvalidSetup(f"{self.path}: unknown key {key!r}; the valid keys are {valid_keys}")
            entries = value if key in tables and isinstance(value, dict) else ()
            if misplaced := [setting for setting in _SETTINGS if "-" in setting and setting in entries]:
                raise InvalidSetup(
                    f"{self.path}: {misplaced[0]} is in [{key}]; move it above the first table"
                )
            for name in entries:
                if dotted := _dotted_name(name, value[name]):
                    raise InvalidSetup(f'{self.path}: a name with a dot needs quotes; write "{dotted}" = …')
            if key not in ("lifetime", "nginx") and not isinstance(value, dict if key in tables else str):
                form = f"a table, [{key}]" if key in tables else "a string in quotes"
                raise InvalidSetup(f"{self.path}: {key} must be {form}")
        return document

    def _set_value(self, path: tuple[str, ...], value: object) -> None:
        self._document()  # raises if the text is invalid
        try:
            self._text = with_value(self._text, path, value)
            self._text.encode()
        except UnicodeEncodeError:
            raise InvalidSetup(f"{path[-1]!r} or its value is not UTF-8 text") from None
        except ValueError:
            raise InvalidSetup(f"{self.path}: cannot change {path[-1]} there; edit the file") from None


def _dotted_name(name: str, entry: object) -> str:
    """TOML splits an unquoted name with dots into nested tables. Return the whole name if that has happened,
    or else an empty string."""
    full_name = name
    while isinstance(entry, dict) and entry and entry.keys().isdisjoint(("hosts", "ssh")):
        part, entry = next(iter(entry.items()))
        full_name += f".{part}"
    # NAME.host is not a dotted name, but a misspelling of the field `hosts`.
    return "" if full_name in (name, f"{name}.host") else full_name


def host_keys_in(folder: Path) -> str:
    return (read_text(folder / HOST_KEYS_FILE) or "") if folder.is_dir() else ""


def ssh_destination(destination: str | None, hosts: Sequence[str], user: str) -> str:
    """Return a machine's SSH destination. If `destination` is given, but no user, ssh chooses one."""
    if destination is None:
        return f"{user or 'root'}@{hosts[0]}" if hosts else ""
    scheme = "ssh://" if destination.startswith("ssh://") or _WITH_PORT.fullmatch(destination) else ""
    address = destination.removeprefix("ssh://")
    return f"{scheme}{user}@{address}" if user and address and "@" not in address else scheme + address


def _parse_lifetime_days(value: object) -> float:
    try:
        days = parse_duration(str(value), "d")
    except ValueError:
        days = 0
    if not 0 < days <= DAYS_MAX:
        raise InvalidSetup(
            f'lifetime: {value!r} is not a duration of at most {DAYS_MAX} days, such as "365d"'
        )
    return days


def _parse_max_size(text: str) -> str:
    try:
        if text:
            parse_max_size(text)
    except ValueError as error:
        raise InvalidSetup(f"backup-max-size: {error}") from None
    return "".join(text.split())


def _parse_proxyd_count(value: object) -> int:
    text = str(min(COUNTS)) if value is True else str(value or 0)
    if text not in map(str, (0, *COUNTS)):
        raise InvalidSetup(
            f"nginx: {value!r} is not a valid number of proxyd processes; give {min(COUNTS)} to "
            f"{max(COUNTS)}, or 0 for no NGINX"
        )
    return int(text)


def _parse_description(document: Mapping[str, Any]) -> Description:
    machines = [
        _parse_machine(name, role, entry, document.get("ssh-user", ""))
        for role, table in _TABLES.items()
        for name, entry in document.get(table, {}).items()
    ]
    people = []
    for name, role in document.get(_PEOPLE, {}).items():
        if str(role).lower() not in (Role.ADMIN, Role.CLIENT):
            raise InvalidSetup(f'{name} in [{_PEOPLE}] must be "admin" or "client"')
        people.append(Holder(name, Role(role.lower())))
    servers = [
        machine.name for role in (Role.PROXY, Role.NODE) for machine in machines if machine.role is role
    ]
    backup_on = document.get("backup-on", servers[0] if servers else "")
    if servers and backup_on not in servers:
        raise InvalidSetup(f"backup-on: {backup_on!r} is not a node or proxy; name one of them")
    cluster = document.get("cluster", DEFAULT_CLUSTER)
    renew_on = document.get("renew-on", "")
    if renew_on and renew_on not in [machine.name for machine in machines if machine.ssh]:
        raise InvalidSetup(f"renew-on: {renew_on!r} is not a machine with SSH access; name one of them")
    return Description(
        cluster,
        machines,
        people,
        document.get("backup", ""),
        backup_on,
        ssh_key=os.path.expanduser(document.get("ssh-key", "")),
        renew_on=renew_on,
        lifetime_days=_parse_lifetime_days(document["lifetime"]) if "lifetime" in document else 0,
        nginx=_parse_proxyd_count(document.get("nginx")),
        backup_max_size=_parse_max_size(document.get("backup-max-size", "")),
    )


def _parse_machine(name: str, role: Role, entry: object, ssh_user: str) -> Machine:
    fields = entry if isinstance(entry, dict) else {"hosts": entry}
    hosts_field = fields.get("hosts")
    host_list = hosts_field.split(",") if isinstance(hosts_field, str) else hosts_field
    if not (
        fields.keys() <= {"hosts", "ssh"}
        and isinstance(host_list, list)
        and all(isinstance(text, str) for text in (*host_list, fields.get("ssh", "")))
    ):
        key = f'"{name}"' if name.isprintable() else repr(name)
        raise InvalidSetup(f'write {key} = "HOST", or {key} = {{ hosts = "HOST", ssh = "USER@HOST" }}')
    hosts = tuple(host.strip("[] ") for host in host_list if host.strip())
    ssh = str(fields["ssh"]) if "ssh" in fields else None
    return Machine(name, role, hosts, ssh_destination(ssh, hosts, ssh_user))


def _check_description(description: Description) -> Description:
    if not description.of(Role.NODE):
        raise InvalidSetup("a cluster needs nodes; give --node NAME=HOST for each, usually three")
    _check_backup(description.backup)
    if description.nginx and not description.of(Role.PROXY):
        raise InvalidSetup("NGINX runs on the proxies' machines; give --proxy NAME=HOST, or --nginx 0")
    names_by_host: dict[str, str] = {}
    for machine in description.machines:
        if not _MACHINE_NAME.fullmatch(machine.name) or _RESERVED_NAMES.fullmatch(machine.name):
            raise InvalidSetup(f"{machine.name!r} is not a valid machine name; choose another, such as n1")
        if not machine.hosts:
            raise InvalidSetup(f"{machine.name} needs an address; give {machine.name}=HOST")
        host = machine.hosts[0]
        if not is_address(host) and not _HOST_NAME.fullmatch(host):
            raise InvalidSetup(f"{host!r} is neither an IP address nor a host name (without port)")
        if not re.fullmatch(r"[!-~]*", machine.ssh):
            raise InvalidSetup(f"{machine.ssh!r} is not an SSH destination; use USER@HOST")
        if _WITH_PORT.fullmatch(machine.ssh.removeprefix("ssh://")):
            port = machine.ssh.rpartition(":")[2]
            if not 0 < int(port) <= _PORT_MAX:
                raise InvalidSetup(f"{machine.ssh!r} has no valid port; give one from 1 to {_PORT_MAX}")
        # Two names for one host would overwrite each other's certificates in /etc/raftd/tls.
        if (other := names_by_host.setdefault(canonical(host), machine.name)) != machine.name:
            raise InvalidSetup(f"{other} and {machine.name} are both at {host}; give each its own machine")
    if any(holder.name == OPERATOR for holder in description.holders):
        raise InvalidSetup(f"{OPERATOR} is the name of this directory's own key; choose another")
    check_holders(description.holders)
    return description


def _check_backup(url: str) -> None:
    if re.search(r"""[\s"'\\]""", url):
        raise InvalidSetup(f"backup {url!r}: give a URL without spaces, quotes or backslashes")
    if url and not re.match(r"/|s3://[^/]", url):
        raise InvalidSetup(f"backup {url!r}: give an absolute path, or s3://BUCKET/PREFIX")
    if hidden := _HIDDEN_DIRECTORIES.match(url):
        raise InvalidSetup(
            f"backup {url!r}: the service's sandbox hides {hidden[1]}; give /var/lib/raftd-backup, "
            "or a directory in /mnt or /srv"
        )
