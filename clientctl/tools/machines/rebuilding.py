"""Rebuilds a lost directory of `setup` from the machine that renews the certificates, without changing any
machine."""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clientctl.files.output_file import write_output
from clientctl.tools.certificates.issuing import MANIFEST_FILE, REGISTER_FILE, Holder
from clientctl.tools.machines.describe.description import HOST_KEYS_FILE, DescriptionFile, ssh_destination
from clientctl.tools.machines.describe.manifests import Manifest
from clientctl.tools.machines.describe.renewal_files import OTHER_HOLDERS
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.software import PURE_FILE
from clientctl.tools.machines.raftd_python.receiver import BOOTSTRAPPED_FILE
from clientctl.tools.machines.ssh.logins import Logins, logins
from clientctl.tools.machines.system_python import claim, releases, renewer
from clientctl.tools.machines.system_python.host import Refused, entries_of
from raftd.shared.tls.identity import Role

_RENEWAL_FILES: Final = [REGISTER_FILE, "[!.]*/[!.]*", "[!.]*/operator/[!.]*"]
_MACHINE_FILES: Final = [
    *("delivered/*.toml", "delivered/backup.env", "operator/client.key", "operator/client.crt"),
    *(f"tls/{kind}.{suffix}" for kind in ("client", "peer", "server") for suffix in ("key", "crt")),
]


def rebuild(
    directory: Path,
    host: str,
    user: str,
    key: str,
    destinations: Mapping[str, str],
    say: Callable[[str], None],
) -> None:
    """Create the directory from the machine at `host`, and from the keys and settings of the others. `user`,
    `key` and `destinations` say how to log in. `set_up` then issues what is missing. Raises
    CertificatesRefused or OSError."""
    if entries_of(directory):
        raise InvalidSetup(f"{directory} is not empty; move it aside, or give another --dir")
    source = Machine(host, Role.CLIENT, (), ssh_destination(destinations.get(host, host), (), user))
    directory.parent.mkdir(parents=True, exist_ok=True)
    with logins(key, say) as connections, TemporaryDirectory(dir=directory.resolve().parent) as scratch:
        draft = Path(scratch, "certs")
        draft.mkdir(mode=0o700)
        file = _fetch_cas(source, connections, draft, say)
        if _runs_plain_python(source, connections):
            (draft / PURE_FILE).touch()
        file.set("ssh-user", user or None)
        file.set("ssh-key", key or None)
        for name, destination in {file.description().renew_on: host, **destinations}.items():
            file.set_ssh(name, destination)
        file.save()
        description = file.description()
        connections.open(description.machines)
        for machine in description.machines:
            try:
                _fetch_folder(machine, description.identity_of(machine), connections, draft / machine.name)
            except Refused as refused:
                say(
                    f"Warning: {machine.name} will get new keys and default settings ({refused}). To keep "
                    f"its current ones, fix that problem, delete {directory}, and run this again."
                )
        draft.rename(directory.resolve())


def _fetch_cas(
    source: Machine, connections: Logins, draft: Path, say: Callable[[str], None]
) -> DescriptionFile:
    """Copy the renewing machine's CAs and certificates into `draft`, and return the description of the last
    delivery."""
    if not source.ssh:
        raise InvalidSetup("--rebuild-from needs the SSH address of the machine that renews the certificates")
    connections.open([source])
    try:
        files = connections.to(source).call(
            claim.read_files, directory=str(renewer.DIRECTORY), patterns=_RENEWAL_FILES
        )
        manifest = Manifest.parse(connections.to(source).call(claim.read, name="")["manifest"])
    except Refused as refused:
        raise InvalidSetup(f"{source.name}: {refused}") from None
    renewing_machine = manifest.settings.get("renew-on")
    if REGISTER_FILE not in files or not renewing_machine:
        remedy = f"they are on {renewing_machine}" if renewing_machine else "only the --renew-on machine does"
        raise InvalidSetup(f"{source.name} does not have the CA keys and cluster.toml; {remedy}")
    try:
        register = json.loads(files[REGISTER_FILE])
    except ValueError:
        raise InvalidSetup(f"{renewer.DIRECTORY / REGISTER_FILE} on {source.name} is damaged") from None
    register["holders"] |= register.pop(OTHER_HOLDERS, {})
    files |= {REGISTER_FILE: json.dumps(register), MANIFEST_FILE: manifest.as_json(), BOOTSTRAPPED_FILE: ""}
    for name, text in files.items():
        if Path(name).name == renewer.HOST_KEYS:
            _write(draft, str(Path(name).with_name(HOST_KEYS_FILE)), re.sub(r"(?m)^\S+ ", "", text))
        else:
            _write(draft, name, text)
    file = _fill_description(manifest, DescriptionFile(draft, register["cluster"]))
    holders = file.description().holders
    if unknown := [holder.name for holder in holders if holder.name not in register["holders"]]:
        say(
            f"Warning: {source.name} has no record of the current certificates of {', '.join(unknown)}, so "
            "they can only be revoked by replacing the CAs."
        )
    return file


def _runs_plain_python(source: Machine, connections: Logins) -> bool:
    """True if the release that is installed on `source` is neither compiled nor from a package. Raises
    InvalidSetup."""
    try:
        name = connections.to(source).call(releases.installed_release)
        release = connections.to(source).call(releases.stored_releases).get(name)
    except Refused as refused:
        raise InvalidSetup(f"{source.name}: {refused}") from None
    return release is not None and release["kept"] != releases.PACKAGE and not release["is_compiled"]


def _fill_description(manifest: Manifest, file: DescriptionFile) -> DescriptionFile:
    """Fill in a description from a manifest."""
    for name, listed in manifest.holders.items():
        file.add(
            Holder(name, Role(listed["role"]), tuple(listed["hosts"])), None if listed["has_ssh"] else ""
        )
    for key, value in manifest.settings.items():
        file.set(key, value)
    return file


def _fetch_folder(machine: Machine, identity: str, connections: Logins, folder: Path) -> None:
    """Copy a machine's delivered files into `folder`, after checking its identity. Raises Refused."""
    if not machine.ssh:
        raise Refused("it has no SSH address")
    actual_identity = connections.to(machine).call(claim.read, name=machine.name)["identity"]
    if actual_identity != identity:
        raise Refused(f"the machine at {machine.ssh} is {actual_identity or 'new'}")
    files = connections.to(machine).call(claim.read_files, directory="/etc/raftd", patterns=_MACHINE_FILES)
    for name, text in files.items():
        _write(folder, name.removeprefix("tls/").removeprefix("delivered/"), text)


def _write(directory: Path, name: str, text: str) -> None:
    if not (path := directory / name).resolve().is_relative_to(directory.resolve()):
        raise InvalidSetup(f"a machine sent the file {name!r}, which is outside its folder")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_output(path, text.encode(), 0o644 if path.suffix in (".crt", ".crl", ".toml") else 0o600)
