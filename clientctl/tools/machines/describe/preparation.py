"""Makes the folders of a `CertificateDirectory` match its description.

Besides its certificates, a machine's folder has:

    NAME.toml or proxyd.toml   the configuration of its server
    clientctl.toml             the settings of `clientctl` on that machine
    operator/                  on servers: an administrator's certificate that only this machine has
    backup.env                 on the machine that runs the continuous backup
    backup.env.unused          the operator's lines of a backup.env that no service reads
    proxyd-count               on proxies with NGINX: how many proxyd run behind it
    prometheus-targets.json    on servers: the targets that Prometheus should scrape there
    known-host-keys            its SSH host keys, as of the last delivery
    founded                    on nodes: the cluster exists, so `configure.sh` must not bootstrap a new one
    ssh-destination            where it is delivered; a revoked machine keeps it until it has been stopped

A person's folder has a `clientctl.toml` too, which works wherever the folder is.

A machine or person that is removed from the description is revoked. A node is first *retiring*: it stays
valid, and in the others' lists, until `delivery` has removed its member, because the cluster may need its
vote until then.
"""

import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from clientctl.files.output_file import write_output
from clientctl.tools.backup.config import MAX_SIZE_VARIABLE
from clientctl.tools.certificates.issuing import (
    HOLDINGS,
    OPERATOR,
    OPERATOR_FOLDER,
    CertificateDirectory,
    Holder,
)
from clientctl.tools.machines.describe import manifests
from clientctl.tools.machines.describe.configuration import (
    ADDRESS_SETTINGS,
    operator_settings,
    person_settings,
    settings_of,
)
from clientctl.tools.machines.describe.description import (
    HOST_KEYS_FILE,
    Description,
    DescriptionFile,
    host_keys_in,
)
from clientctl.tools.machines.describe.last_seen import LAST_SEEN_FILE, LastSeen
from clientctl.tools.machines.describe.scrape_targets import scrape_targets
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine, canonical
from clientctl.tools.machines.raftd_python.folder import PROXY_FILE, TARGETS_FILE
from clientctl.tools.machines.raftd_python.nginx import COUNT_FILE
from clientctl.tools.machines.raftd_python.receiver import BOOTSTRAPPED_FILE
from clientctl.tools.machines.raftd_python.settings_files import (
    BACKUP_FILE,
    backup_url,
    differences,
    with_backup_url,
    with_variable,
)
from clientctl.tools.machines.raftd_python.toml_text import as_toml, with_value
from clientctl.tools.machines.system_python.claim import Claim
from clientctl.tools.machines.system_python.host import read_text
from raftd.shared.encoding.text_files import NOT_UTF_8, decode_text
from raftd.shared.existence import file_exists
from raftd.shared.tls.identity import Role

SSH_FILE: Final = "ssh-destination"
_UNUSED_FILE: Final = f"{BACKUP_FILE}.unused"
_KEYS_BY_VARIABLE: Final = {"BACKUP_URL": "backup", MAX_SIZE_VARIABLE: "backup-max-size"}
"""The keys of cluster.toml from which these variables follow."""
_SERVER_ROLES: Final = (Role.NODE, Role.PROXY)


class Change(NamedTuple):
    """Something that the folder `name` needs. `text` describes it in the past tense."""

    name: str
    text: str
    make: Callable[[], object]
    warning: str = ""
    """What happens to the lines that the operator has added or edited, if the change touches any."""
    is_incidental: bool = False
    """True if no service depends on the change, so that `deliver` does not require `setup` first. `deliver`
    makes such a change itself, unless the change has a warning."""


class MachineFolders:
    """Every method may raise InvalidSetup or OSError."""

    def __init__(self, certificates: CertificateDirectory, description: Description, days: float) -> None:
        self.certificates = certificates
        self.description = description
        self._days = days
        self._directory = certificates.directory

    def update(self) -> list[Change]:
        """Make all changes, and return them. The CAs are created if there are none."""
        if not self.certificates.exists:
            self.certificates.init(self.description.cluster, (), self._days)
        changes = self.changes()
        self.certificates.hide_from_git()
        for change in changes:
            change.make()
        if self.is_bootstrapped:
            self.mark_bootstrapped()
        manifests.save(self._directory, self.manifest())
        return changes

    def manifest(self) -> manifests.Manifest:
        """Return what the directory describes now, and its history."""
        return manifests.of_directory(self.certificates, self.description)

    @property
    def is_bootstrapped(self) -> bool:
        """True once a delivery has seen the cluster run."""
        return file_exists(self._directory / BOOTSTRAPPED_FILE)

    def mark_bootstrapped(self) -> None:
        for folder in ("", *(node.name for node in self.description.of(Role.NODE))):
            if not file_exists(path := self._directory / folder / BOOTSTRAPPED_FILE):
                write_output(path, b"", 0o644)

    def last_seen(self, claims: Iterable[Claim]) -> LastSeen:
        """Return what the directory and these machines have on record."""
        own_text = read_text(self._directory / LAST_SEEN_FILE) or ""
        return LastSeen.of_texts([own_text, *(claim["last_seen"] for claim in claims)])

    def note_last_seen(self, seen: LastSeen) -> None:
        if seen.requires_auth is not None and seen != self.last_seen(()):
            write_output(self._directory / LAST_SEEN_FILE, seen.as_json().encode(), 0o644)

    def unmark_bootstrapped(self) -> None:
        """Let the next delivery found a cluster."""
        (self._directory / LAST_SEEN_FILE).unlink(missing_ok=True)
        for folder in ("", *(node.name for node in self.description.of(Role.NODE))):
            (self._directory / folder / BOOTSTRAPPED_FILE).unlink(missing_ok=True)

    def changes(self) -> list[Change]:
        """Return what `update` would do in a directory that has CAs."""
        cluster = self.certificates.cluster
        if self.description.cluster != cluster:
            raise InvalidSetup(
                f"the certificates in {self._directory} belong to the cluster {cluster!r}, which cannot be "
                "renamed; use a different --dir for a new cluster"
            )
        return [*self._revocation_changes(), *self._certificate_changes(), *self._file_changes()]

    def retiring(self) -> list[Machine]:
        """Return the nodes that have left the description, but may still be members."""
        described_names = {holder.name for holder in self.description.holders}
        valid_holders = self.certificates.holders()
        return [
            self._machine_of(holder)
            for holder in valid_holders
            if holder.role is Role.NODE and holder.name not in described_names
        ]

    def revoked(self) -> list[Machine]:
        """Return the revoked machines. A machine's `ssh` is set as long as its services may still be
        running."""
        return [
            self._machine_of(holder) for holder in self.certificates.holders(revoked=True) if holder.hosts
        ]

    def revoked_elsewhere(self) -> list[str]:
        """Return the listed holders that another copy of this directory has revoked."""
        described_names = {OPERATOR, *(holder.name for holder in self.description.holders)}
        return sorted(described_names.intersection(self.certificates.revoked_elsewhere()))

    def remember_host_keys(self, name: str, keys: Sequence[str]) -> None:
        text = "".join(f"{' '.join(key.split()[:2])}\n" for key in keys)
        if text != host_keys_in(self._directory / name):
            write_output(self._directory / name / HOST_KEYS_FILE, text.encode(), 0o644)

    def forget_destination(self, name: str) -> None:
        (self._directory / name / SSH_FILE).unlink(missing_ok=True)

    def in_service(self) -> Description:
        """Return the description with the retiring nodes."""
        retiring = self.retiring()
        for node in retiring:
            for machine in self.description.machines:
                if canonical(machine.hosts[0]) == canonical(node.hosts[0]):
                    raise InvalidSetup(
                        f"{node.name} may still be a member at {node.hosts[0]}; remove it and run "
                        f"`clientctl deliver` before you add {machine.name} there"
                    )
        return _with_retiring(self.description, retiring)

    def _machine_of(self, holder: Holder) -> Machine:
        ssh = _read(self._directory / holder.name / SSH_FILE) or ""
        return Machine(
            holder.name, holder.role, holder.hosts, ssh.strip(), host_keys_in(self._directory / holder.name)
        )

    def _revocation_changes(self) -> Iterator[Change]:
        if self.certificates.premature_cas():
            text = "corrected their start date, which was in the future"
            yield Change("authorities", text, self.certificates.backdate_cas)
        if self.certificates.has_incomplete_lists():
            yield Change("authorities", "completed the revocation lists", self.certificates.complete_lists)
        described_names = {OPERATOR, *(holder.name for holder in self.description.holders)}
        for holder in self.certificates.holders():
            if holder.name not in described_names and holder.role is not Role.NODE:
                yield Change(holder.name, "revoked", partial(self.certificates.revoke, holder.name))
        if self.certificates.shared_operator_folders():
            yield Change(OPERATOR, "revoked the key that all servers shared", self._revoke_shared_key)

    def _revoke_shared_key(self) -> None:
        self.certificates.revoke(OPERATOR)
        for folder in self.certificates.shared_operator_folders():
            shutil.rmtree(folder)

    def _certificate_changes(self) -> Iterator[Change]:
        certificates = self.certificates
        if certificates.default_days != (days := self.description.certificate_days):
            record = partial(certificates.record_default_days, days)
            yield Change("authorities", "recorded the lifetime", record, is_incidental=True)
        shared_folders = certificates.shared_operator_folders()
        valid_holders = {
            holder.name: holder
            for holder in certificates.holders()
            if not (shared_folders and holder.name == OPERATOR)
        }
        roles = {
            holder.name: holder.role
            for holder in (*certificates.holders(), *certificates.holders(revoked=True))
        }
        for holder in (Holder(OPERATOR, Role.ADMIN), *self.in_service().holders):
            name = holder.name
            folder = self._directory / holder.name
            if roles.get(name, holder.role) is not holder.role:
                raise InvalidSetup(f"{name} was issued as {roles[name]}; choose another name")
            is_server = holder.role in _SERVER_ROLES
            has_moved = is_server and name in valid_holders and valid_holders[name].hosts != holder.hosts
            if (
                has_moved
                and holder.role is Role.PROXY
                and set(valid_holders[name].hosts).isdisjoint(holder.hosts)
            ):
                # The former machine may still run, and it gets no more revocation lists.
                yield Change(name, "revoked its previous certificates", partial(certificates.revoke, name))
            if name not in valid_holders or has_moved or not _has_keys(folder, *HOLDINGS[holder.role]):
                yield Change(name, "issued certificates", partial(certificates.issue, holder, self._days))
            elif certificates.is_due(name, holder.role) or self._is_too_short(holder):
                yield Change(name, "extended certificates", partial(certificates.extend, folder, self._days))
            operator_folder = folder / OPERATOR_FOLDER
            if is_server and (operator_folder in shared_folders or not _has_keys(operator_folder, "client")):
                issue = partial(certificates.issue_operator, name, self._days)
                yield Change(name, "issued an operator key", issue)

    def _is_too_short(self, holder: Holder) -> bool:
        """True if the holder's certificates have a shorter lifetime than the description now asks for."""
        wanted_days = min(self._days, self.description.lifetime_days)
        return self.certificates.lifetime_days(holder.name, holder.role) < wanted_days

    def _file_changes(self) -> Iterator[Change]:
        description = self.in_service()
        operator_folder = self._directory.resolve() / OPERATOR
        last_manifest = manifests.saved(self._directory)
        wanted_texts: dict[Path, str | None] = {}  # None if the file must not exist
        settings = {
            self._directory / OPERATOR / "clientctl.toml": operator_settings(
                description, str(operator_folder)
            )
        }
        for machine in description.machines:
            folder = self._directory / machine.name
            settings |= {
                folder / name: content for name, content in settings_of(machine, description).items()
            }
            wanted_texts[folder / SSH_FILE] = f"{machine.ssh}\n" if machine.ssh else None
            has_nginx = description.nginx and machine.role is Role.PROXY
            wanted_texts[folder / COUNT_FILE] = f"{description.nginx}\n" if has_nginx else None
            if description.backup and machine.name == description.backup_on:
                wanted_texts[folder / BACKUP_FILE] = self._backup_settings(last_manifest)
        for person in description.people:
            settings[self._directory / person.name / "clientctl.toml"] = person_settings(description, person)
        wanted_texts |= {path: _with_settings(path, content) for path, content in settings.items()}
        for server in description.machines:
            if server.role not in _SERVER_ROLES:
                continue
            folder = self._directory / server.name
            file = folder / (f"{server.name}.toml" if server.role is Role.NODE else PROXY_FILE)
            # If the settings are invalid, skip the targets. The machine reports the error itself, and the
            # other machines still get their files.
            with suppress(ValueError):
                wanted_texts[folder / TARGETS_FILE] = scrape_targets(
                    server, description, wanted_texts[file] or ""
                )
        person_names = [person.name for person in description.people]
        for path, content in wanted_texts.items():
            if content is None and file_exists(path):
                yield Change(path.parent.name, f"removed {path.name}", path.unlink)
            elif content is not None and content != _read(path):
                mode = 0o600 if path.name == BACKUP_FILE else 0o644
                write = partial(write_output, path, content.encode(), mode)
                warning = ", and ".join(filter(None, self._overwrite_warnings(path, content, last_manifest)))
                is_incidental = path.name == TARGETS_FILE or path.parent.name in person_names
                yield Change(path.parent.name, f"wrote {path.name}", write, warning, is_incidental)
        machine_names = [machine.name for machine in description.machines]
        for name in dict.fromkeys(
            filter(None, [*machine_names, str(last_manifest.settings.get("backup-on", ""))])
        ):
            if (path := self._directory / name / BACKUP_FILE) not in wanted_texts and file_exists(path):
                removal = self._removal_of_backup(path, wanted_texts, last_manifest)
                if (
                    name in machine_names or removal.warning
                ):  # a revoked machine's folder otherwise stays as it is
                    yield removal

    def _overwrite_warnings(
        self, path: Path, content: str, last_manifest: manifests.Manifest
    ) -> Iterator[str]:
        """Say which of the operator's lines a file will lack once it has this content."""
        name = path.parent.name
        machine_names = [machine.name for machine in self.description.machines]
        if path.name == BACKUP_FILE:
            generated = "".join(
                f"{key}={last_manifest.settings.get(place)}\n" for key, place in _KEYS_BY_VARIABLE.items()
            )
            yield _overwrite_warning(path, content, generated)
            unused = ", ".join(map(str, sorted(self._directory.glob(f"*/{_UNUSED_FILE}"))))
            if unused and name != last_manifest.settings.get("backup-on"):
                yield f"the backup does not read {unused}; move the lines that still apply to {path}"
        elif name == OPERATOR and last_manifest.holders:
            # Only the endpoints count: the other lines name this directory, which may have moved.
            generated = operator_settings(self._in_service_at(last_manifest), "")["endpoints"]
            yield _overwrite_warning(path, content, with_value(_read(path) or "", ("endpoints",), generated))
        elif person := next(
            (candidate for candidate in self.description.people if candidate.name == name), None
        ):
            yield _overwrite_warning(
                path, content, as_toml(person_settings(self._in_service_at(last_manifest), person))
            )
        elif path.suffix == ".toml" and name in machine_names and manifests.is_edited(path, last_manifest):
            earlier = self._in_service_at(last_manifest)
            files = next(
                (settings_of(candidate, earlier) for candidate in earlier.machines if candidate.name == name),
                {},
            )
            yield _overwrite_warning(path, content, as_toml(files.get(path.name, {})))

    def _in_service_at(self, manifest: manifests.Manifest) -> Description:
        """Return the description with the machines that `in_service` had in this manifest."""
        certificates = self.certificates
        machines = [
            Machine(name, Role(holder["role"]), tuple(holder["hosts"]), "")
            for name, holder in manifest.holders.items()
            if holder["hosts"]
        ]
        retiring = [
            self._machine_of(holder)
            for holder in (*certificates.holders(), *certificates.holders(revoked=True))
            if holder.role is Role.NODE
            and holder.name not in manifest.holders
            and manifest.has_keys_of(holder.name)
        ]
        return _with_retiring(replace(self.description, machines=machines), retiring)

    def _backup_settings(self, last_manifest: manifests.Manifest) -> str:
        """Return the text of backup.env. The operator's lines follow the backup to another machine."""
        description = self.description
        names = (description.backup_on, str(last_manifest.settings.get("backup-on", description.backup_on)))
        text = next(filter(None, (_read(self._directory / name / BACKUP_FILE) for name in names)), "")
        text = with_backup_url(text, description.backup)
        with_last_limit = with_variable(
            text, MAX_SIZE_VARIABLE, str(last_manifest.settings.get("backup-max-size", ""))
        )
        if text != with_last_limit and not description.backup_max_size:
            return text  # the limit is the operator's own
        return with_variable(text, MAX_SIZE_VARIABLE, description.backup_max_size)

    def _removal_of_backup(
        self, path: Path, wanted_texts: Mapping[Path, str | None], last_manifest: manifests.Manifest
    ) -> Change:
        """Remove a backup.env that no service reads, or set it aside if the operator has lines in it."""
        text = _read(path) or ""
        active_path = self._directory / self.description.backup_on / BACKUP_FILE
        generated_lines = (
            f"{variable}={last_manifest.settings.get(key)}" for variable, key in _KEYS_BY_VARIABLE.items()
        )
        known_lines = {"", *generated_lines, *(wanted_texts.get(active_path) or "").splitlines()}
        if known_lines.issuperset(text.splitlines()):
            return Change(path.parent.name, f"removed {path.name}", path.unlink)
        aside = path.with_name(_UNUSED_FILE)

        def set_aside() -> None:
            write_output(aside, "\n".join(filter(None, (_read(aside), text))).encode(), 0o600)
            path.unlink()

        reason = (
            f"its lines belong in {active_path}"
            if active_path in wanted_texts
            else "cluster.toml has no backup; give --backup URL"
        )
        warning = f"moved {path} to {aside.name}, because {reason}"
        return Change(path.parent.name, f"removed {path.name}", set_aside, warning)


def set_up(certificates: CertificateDirectory, file: DescriptionFile, days: float) -> list[Change]:
    """Save the description, and make the folders match it. A description that is refused changes nothing."""
    description = file.description()
    if description.backup:
        # Record the default. Otherwise a proxy that is added later would become the default, and the backup
        # would move away from the machine that has its files.
        file.set("backup-on", description.backup_on)
    folders = MachineFolders(certificates, description, days)
    if certificates.exists:
        folders.changes()  # raises InvalidSetup before the file is saved
    else:
        certificates.init(description.cluster, (), days)
    file.save()
    return folders.update()


def adopt(certificates: CertificateDirectory) -> DescriptionFile:
    """Return a description of a directory that has certificates, but no description yet."""
    directory = certificates.directory
    file = DescriptionFile(directory, certificates.cluster)
    was_made_by_setup = file_exists(directory / OPERATOR / "clientctl.toml")
    for holder in certificates.holders():
        folder = directory / holder.name
        ssh = _read(folder / SSH_FILE)
        if ssh is None and (not was_made_by_setup or file_exists(folder / "clientctl.toml")):
            ssh = ""  # not deployed over SSH
        if holder.role is Role.CLIENT and ssh and not holder.hosts:
            holder = replace(holder, hosts=(re.sub(r".*@", "", ssh.strip()),))
        if holder.name != OPERATOR:
            file.add(holder, ssh and ssh.strip())
        if url := backup_url(_read(folder / BACKUP_FILE) or ""):
            file.set("backup", url)
            file.set("backup-on", holder.name)
    return file


def _overwrite_warning(path: Path, content: str, generated: str) -> str:
    """Say which of the operator's settings the content replaces, and where to change them instead.
    `generated` has the settings that the last manifest gave the file."""
    text = _read(path) or ""
    edited_keys = differences(path.name, generated, text)
    keys = [key for key in differences(path.name, content, text) if key in edited_keys]
    if not keys:
        return ""
    description_keys = dict.fromkeys(_KEYS_BY_VARIABLE.get(key, "the machines' addresses") for key in keys)
    return (
        f"replaced {', '.join(keys)} in {path}; to change that, "
        f"edit {' and '.join(description_keys)} in cluster.toml"
    )


def _with_retiring(description: Description, retiring: Iterable[Machine]) -> Description:
    # Sorted, so that neither a retirement nor the order in the file restarts the nodes.
    nodes = sorted((*description.of(Role.NODE), *retiring), key=lambda machine: machine.name)
    others = [machine for machine in description.machines if machine.role is not Role.NODE]
    return replace(description, machines=[*nodes, *others])


def _has_keys(folder: Path, *kinds: str) -> bool:
    return all(file_exists(folder / f"{kind}.{ending}") for kind in kinds for ending in ("crt", "key"))


def _with_settings(path: Path, settings: Mapping[str, str]) -> str:
    """Return the file's text with its address settings updated from `settings`. If the file does not exist,
    return all of `settings`."""
    if (text := _read(path)) is None:
        return as_toml(settings)
    # The operator's own settings name this directory, which may have moved.
    keys = (
        settings
        if path.parent.name == OPERATOR
        else [setting for setting in settings if setting in ADDRESS_SETTINGS]
    )
    try:
        for key in keys:
            text = with_value(text, (key,), settings[key])
    except ValueError as error:
        raise InvalidSetup(f"{path}: {error}; correct or delete the file") from None
    return text


def _read(path: Path) -> str | None:
    try:
        return decode_text(path.read_bytes())
    except FileNotFoundError:
        return None
    except UnicodeError:
        raise InvalidSetup(f"{path} {NOT_UTF_8}") from None
