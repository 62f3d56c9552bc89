"""Finds and checks the data to restore: a local file, a restore point of the backup, or data on the nodes."""

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.raftd_python import contents
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE, environment_of
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.ssh.remote import DATABASE_TIMEOUT_S, call_installed
from clientctl.tools.machines.system_python import claim, restorer
from clientctl.tools.machines.system_python.host import Refused, read_text
from raftd.shared.bolt.reader import NotBolt
from raftd.shared.exits import describe_exit
from raftd.shared.tls.identity import Role

CLIENTCTL: Final = "/opt/raftd/venv/bin/clientctl"


class Snapshot(NamedTuple):
    title: str
    revision: int
    size_bytes: int
    read_chunk: Callable[[int], str]
    """Returns the part at an offset. Raises Refused or OSError."""
    digest: str = ""
    """Set only if the operator has named a snapshot file."""
    warnings: Sequence[str] = ()
    restore_bytes: int = 0
    """The space that a node needs to fill a data directory from it."""
    buckets: Mapping[str, dict[str, str]] = frozendict()
    """As in `SnapshotContents`."""
    time_ms: int = 0
    """The time of the snapshot's state. A file does not record it, so the file's modification time is
    used."""
    is_newest: bool = False
    """True for the last state in the backup."""


def of_file(path: Path) -> Snapshot:
    """Check a snapshot file, and describe its contents. Raises InvalidSetup or OSError."""
    try:
        digest = contents.checked_digest(path)
    except NotBolt:
        raise InvalidSetup(
            f"{path} is not a complete snapshot; give an uncompressed file written by `snapshot save`"
        ) from None
    try:
        snapshot_contents = contents.of_snapshot(str(path))
    except (NotBolt, DecodeError) as error:
        raise InvalidSetup(f"{path} is not a snapshot: {error}") from None
    return Snapshot(
        title=f"revision {snapshot_contents['revision']} of {path.name}",
        size_bytes=path.stat().st_size,
        read_chunk=partial(restorer.read_chunk, path),
        digest=digest,
        time_ms=int(path.stat().st_mtime * 1000),
        **snapshot_contents,
    )


def of_node(node: Connection, name: str, volume: restorer.Volume) -> dict[str, contents.DataContents]:
    """Return a node's part of `Observation.data`; nothing if it has no raftd to read that with."""
    paths = [restorer.present_data(name)]
    for record in volume["records"]:
        paths += [restorer.staged_data(name, record["id"]), restorer.earlier_data(name, record["id"])]
    try:
        return dict(call_installed(node, contents.of_directories, paths))
    except Refused:
        return {}


def readers_of_backup(observation: Observation) -> list[Machine]:
    """Return the machines that may be able to read the backup. That is the uploader's machine. If it is
    unreachable and the backup is in S3, it is all other servers, although some may lack the credentials.
    Raises InvalidSetup."""
    url, owner = observation.description.backup, observation.description.backup_on
    if not url:
        raise InvalidSetup("this cluster has no backup; name a snapshot file")
    reached = [machine for machine in observation.description.machines if machine.name in observation.claims]
    others = [machine for machine in reached if machine.role is not Role.CLIENT and url.startswith("s3://")]
    owners = [machine for machine in reached if machine.name == owner]
    if owners or others:
        return owners or others
    reason = observation.inspection.unreachable.get(owner, "it has no SSH address")
    raise InvalidSetup(
        f"{owner} has the backup, but cannot be reached ({reason}); fix that, or name a snapshot file"
    )


def of_backup(
    reader: Connection, folder: Path, flags: Sequence[str], progress: Callable[[str], None]
) -> Snapshot:
    """Have a machine make a temporary snapshot, with these flags of `backup restore`. It uses its uploader's
    settings, or else those in the folder. Raises Refused or OSError."""
    installed = reader.call(claim.read_files, directory="/etc/raftd", patterns=[BACKUP_FILE])
    try:
        variables = environment_of(installed.get(BACKUP_FILE) or read_text(folder / BACKUP_FILE) or "")
        uploader_flags = " ".join(shlex.split(variables.get("BACKUP_FLAGS", "")))
    except ValueError as error:
        raise Refused(f"{BACKUP_FILE}: {error}; correct it") from None
    endpoints = [f"--s3-endpoint={url}" for url in re.findall(r"--s3-endpoint[= ](\S+)", uploader_flags)]
    url = variables.get("BACKUP_URL", "")
    argv = [CLIENTCTL, "backup", "restore", *flags, *endpoints, url]
    result = reader.call(
        restorer.extract, timeout_s=DATABASE_TIMEOUT_S, progress=progress, argv=argv, variables=variables
    )
    check_exit(result, f"reading the backup in {url}")
    if not (match := re.search(r" has (revision \d+ .* (\S+Z))", result["output"])):
        raise Refused("its `backup restore` did not report a revision; run `clientctl deliver --upgrade`")
    return _extracted_snapshot(reader, restorer.EXTRACTED, match[1])._replace(
        warnings=result["errors"].splitlines(),
        time_ms=int(datetime.fromisoformat(match[2]).timestamp() * 1000),
        is_newest=not flags,
    )


def of_earlier_data(
    node: Connection, name: str, directories: Sequence[str], title: str, progress: Callable[[str], None]
) -> tuple[list[int], Snapshot]:
    """Have a node make a temporary snapshot of data that it has set aside. Also return the term and index at
    which its log ends. Raises Refused."""
    path = restorer.earlier_snapshot(name)
    module = "raftd.lifecycle.offline_snapshot"
    argv = [remote.PYTHON, "-I", "-m", module, *directories]
    result = node.call(
        restorer.extract, timeout_s=DATABASE_TIMEOUT_S, progress=progress, argv=argv, variables={}, path=path
    )
    check_exit(result, f"reading {directories[0]}")
    position = [int(number) for number in result["output"].splitlines()[-1].split()]
    return position, _extracted_snapshot(node, path, title)


def _extracted_snapshot(machine: Connection, path: str, title: str) -> Snapshot:
    return Snapshot(
        title=title,
        size_bytes=machine.call(restorer.extracted_bytes, path=path),
        read_chunk=lambda offset: str(machine.call(restorer.read_extracted, path=path, offset=offset)),
        **call_installed(machine, contents.of_snapshot, path),
    )


def check_exit(result: restorer.Exit, activity: str) -> None:
    """Raise Refused unless the program has succeeded."""
    if result["status"] < 0:
        raise Refused(
            f"{activity} {describe_exit(result['status'])}; check that the machine has enough memory"
        )
    if result["status"]:
        error_lines = result["errors"].strip().splitlines()
        reason = error_lines[-1] if error_lines else f"it {describe_exit(result['status'])}"
        raise Refused(f"{activity} has failed: {reason.removeprefix('Error: ')}")
