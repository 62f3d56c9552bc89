"""Decides whether a directory may update a machine, much as git checks that a push is a fast-forward.

A *manifest* (the file `edition.json`) describes one state of a cluster's directory. The directory keeps the
ids of its earlier manifests, and each machine keeps the manifest that was last delivered to it. Delivering
from a directory whose history does not include that manifest would undo someone's changes.
`clientctl/FORMATS.md` describes the records.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Final, TypedDict

from clientctl.files.output_file import write_output
from clientctl.tools.certificates.issuing import MANIFEST_FILE, CertificateDirectory
from clientctl.tools.certificates.revocation_lists import are_foreign
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.raftd_python.folder import read_folder
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE
from clientctl.tools.machines.system_python.claim import Claim
from clientctl.tools.machines.system_python.host import read_text

HISTORY_MAX: Final = 1000
"""A machine that has missed more manifests than this is treated as diverged."""
BACKUP: Final = "the backup"
RENEWAL: Final = "the renewal"
"""Keys of `Manifest.described`."""


class Listed(TypedDict):
    """A machine, or a person, who has no hosts."""

    role: str
    hosts: list[str]
    has_ssh: bool


@dataclass(frozen=True)
class Manifest:
    authorities: str = ""
    """The fingerprint of the CAs. The name is that of the stored field."""
    described: Mapping[str, str] = field(default_factory=dict)
    """The description without the SSH settings, which may differ between colleagues."""
    digests: Mapping[str, str] = field(default_factory=dict)
    """Digests of the keys, the settings and the revocations."""
    history: tuple[str, ...] = ()
    """The ids of its predecessors, followed by its own."""
    author: str = ""
    """On a machine: who has delivered it, and when."""
    holders: Mapping[str, Listed] = field(default_factory=dict, compare=False)
    """This and `settings` are the machine-readable form of `described`."""
    settings: Mapping[str, str | int] = field(default_factory=dict, compare=False)
    """By their keys in cluster.toml."""

    @classmethod
    def parse(cls, text: str) -> Manifest:
        """Parse a stored manifest. A missing or damaged record gives a manifest without `id`."""
        with suppress(ValueError, TypeError, KeyError):
            record = json.loads(text)
            authorities = str(record["authorities"])
            described = dict(record["described"])
            digests = dict(record["digests"])
            if "settings" in record:
                holders, settings = dict(record["holders"]), dict(record["settings"])
            else:
                holders, settings = _fields_of_older(described)
            history = tuple(map(str, record["history"]))
            return cls(authorities, described, digests, history, str(record["author"]), holders, settings)
        return cls()

    @property
    def id(self) -> str:
        return self.history[-1] if self.history else ""

    def as_json(self) -> str:
        return json.dumps(asdict(self), indent=2) + "\n"

    def has_keys_of(self, name: str) -> bool:
        """True if this holder was valid, as a retiring node is although it is not among the `holders`."""
        return _keys_label(name) in self.digests

    def has_content_of(self, other: Manifest) -> bool:
        return replace(other, history=self.history, author=self.author) == self

    def following(self, others: Iterable[Manifest]) -> Manifest:
        """Return this content with a history that includes the `others`."""
        unknown_by_id = {other.id: other for other in others if other.id and other.id not in self.history}
        if self.id and not unknown_by_id:
            return self
        ids = [
            *self.history,
            *(manifest_id for other in unknown_by_id.values() for manifest_id in other.history),
        ]
        # Keeping the id of equal content lets the directory that it came from deliver again.
        with_equal_content = (other for other in unknown_by_id.values() if self.has_content_of(other))
        own_id = next(
            (other.id for other in with_equal_content if unknown_by_id.keys() <= set(other.history)), ""
        )
        own_id = own_id or _digest([ids, self.authorities, self.described, self.digests])
        history = (*dict.fromkeys(manifest_id for manifest_id in ids if manifest_id != own_id), own_id)
        return replace(self, history=history[-HISTORY_MAX:])


class Conflict(Enum):
    FOREIGN = "this directory has different CAs from"
    OLDER = "this directory is older than what is running on"
    DIVERGED = "this directory has diverged from what is running on"


def _keys_label(holder: str) -> str:
    """Return the label of the holder's keys in `Manifest.digests`. It is stored, so it must not change."""
    return f"the keys of {holder}"


def of_directory(certificates: CertificateDirectory, description: Description) -> Manifest:
    """Return the directory's present manifest. Raises CertificatesRefused or OSError."""
    described = {person.name: f"a person ({person.role})" for person in description.people}
    digests = {_keys_label(name): _digest(serials) for name, serials in certificates.serials().items()}
    digests["the revocations"] = _digest(certificates.revoked_serials())
    for machine in description.machines:
        hosts = ",".join(machine.hosts)
        described[machine.name] = f"a {machine.role} at {hosts}{'' if machine.ssh else ' without SSH'}"
        files = read_folder(certificates.directory / machine.name)
        for name in files:
            if name.endswith((".toml", ".env")):
                digests[f"{machine.name}/{name}"] = _digest_of_file(files, name)
    settings = {
        BACKUP: description.backup and f"{description.backup} on {description.backup_on}",
        "the backup's size": description.backup_max_size and f"at most {description.backup_max_size}",
        RENEWAL: description.renew_on and f"on {description.renew_on}",
        "the lifetime": description.lifetime_days and f"{description.lifetime_days:g} days",
        "the NGINX": description.nginx and f"in front of {description.nginx} proxyd",
    }
    described |= {name: str(value) for name, value in settings.items() if value}
    manifest = Manifest(certificates.fingerprint(), described, digests)
    manifest = replace(manifest, holders=_holders_of(description), settings=_settings_of(description))
    return manifest.following([saved(certificates.directory)])


def saved(directory: Path) -> Manifest:
    """Return the directory's manifest as of the last `setup` or `deliver`."""
    return Manifest.parse(read_text(directory / MANIFEST_FILE) or "")


def is_edited(path: Path, manifest: Manifest) -> bool:
    """True if a machine's file of settings differs from the one in this manifest."""
    files = read_folder(path.parent)
    recorded_digest = manifest.digests.get(f"{path.parent.name}/{path.name}")
    return path.name not in files or _digest_of_file(files, path.name) != recorded_digest


def save(directory: Path, manifest: Manifest) -> None:
    if read_text(directory / MANIFEST_FILE) != manifest.as_json():
        write_output(directory / MANIFEST_FILE, manifest.as_json().encode(), 0o644)


def conflict_with(claim: Claim, own: Manifest, ca_bundle: str) -> Conflict | None:
    """Return why a directory with this manifest and these CAs must not change a machine."""
    theirs = Manifest.parse(claim["manifest"])
    if are_foreign(claim["ca_bundle"], ca_bundle):
        return Conflict.FOREIGN
    if not theirs.id or theirs.id in own.history or own.has_content_of(theirs):
        return None
    if theirs.authorities != own.authorities:
        # A machine that trusts both is having its CAs replaced.
        return None if claim["ca_bundle"] else Conflict.FOREIGN
    return Conflict.OLDER if own.id in theirs.history else Conflict.DIVERGED


def explain_conflicts(claims: Mapping[str, Claim], own: Manifest, ca_bundle: str) -> str:
    """Say in one line how the directory conflicts with these machines; nothing if it does not."""
    conflicts = {
        name: kind for name, claim in claims.items() if (kind := conflict_with(claim, own, ca_bundle))
    }
    if not conflicts:
        return ""
    kind = next(kind for kind in Conflict if kind in conflicts.values())
    names = [name for name in conflicts if conflicts[name] is kind]
    theirs = max(
        (Manifest.parse(claims[name]["manifest"]) for name in names),
        key=lambda manifest: len(manifest.history),
    )
    text = f"{kind.value} {', '.join(names)}"
    if not theirs.id:
        return text
    differences = [
        f"{name} is {theirs.described.get(name, 'absent')} there, "
        f"and {own.described.get(name, 'absent')} here"
        for name in _differing_keys(theirs.described, own.described)
    ]
    files = [name for name in _differing_keys(theirs.digests, own.digests) if name in own.digests]
    if files and kind is not Conflict.FOREIGN:
        differences.append(f"there are differences in {', '.join(files)}")
    return "; ".join([f"{text}, delivered by {theirs.author}", *differences])


def _holders_of(description: Description) -> dict[str, Listed]:
    with_ssh = {machine.name for machine in description.machines if machine.ssh}
    return {
        holder.name: Listed(role=str(holder.role), hosts=list(holder.hosts), has_ssh=holder.name in with_ssh)
        for holder in description.holders
    }


def _settings_of(description: Description) -> dict[str, str | int]:
    settings: dict[str, str | int] = {
        "backup": description.backup,
        "backup-on": description.backup and description.backup_on,
        "backup-max-size": description.backup_max_size,
        "renew-on": description.renew_on,
        "lifetime": f"{description.lifetime_days:g}d" if description.lifetime_days else "",
        "nginx": description.nginx,
    }
    return {key: value for key, value in settings.items() if value}


def _fields_of_older(described: Mapping[str, str]) -> tuple[dict[str, Listed], dict[str, str | int]]:
    """Return `holders` and `settings` for the record of an earlier release, which has only the words."""
    holders = dict[str, Listed]()
    settings = dict[str, str | int]()
    for name, text in described.items():
        match str(text).split():
            case ["a", "person", role]:
                holders[name] = Listed(role=role.strip("()"), hosts=[], has_ssh=False)
            case ["a", role, "at", hosts, *without_ssh]:
                holders[name] = Listed(role=role, hosts=hosts.split(","), has_ssh=not without_ssh)
            case [url, "on", machine]:
                settings |= {"backup": url, "backup-on": machine}
            case ["at", "most", size]:
                settings["backup-max-size"] = size
            case ["on", machine]:
                settings["renew-on"] = machine
            case [days, "days"]:
                settings["lifetime"] = f"{days}d"
            case [*_, count, "proxyd"]:
                settings["nginx"] = int(count)
    return holders, settings


def _differing_keys(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    return [name for name in {**first, **second} if first.get(name) != second.get(name)]


def _digest_of_file(files: Mapping[str, str], name: str) -> str:
    # Any user of a machine can read the digests, and must not be able to guess a password by them.
    salt = files.get("server.key", "") if name == BACKUP_FILE else ""
    return _digest([*salt.split(), *files[name].strip().splitlines()])


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
