"""Finds and checks the snapshot that is to be restored: a file here, or a moment of the backup."""

import hashlib
import re
import shlex
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile, revision_of
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.observation import Observation
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE, environment_of
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python import claim, restorer
from clientctl.tools.machines.system_python.host import Refused, read_text
from raftd.shared.bolt.reader import NotBolt
from raftd.shared.process.exits import describe_exit
from raftd.shared.tls.identity import Role

CLIENTCTL: Final = "/opt/raftd/venv/bin/clientctl"
DATABASE_TIMEOUT_S: Final = 12 * 60 * 60
"""For a step that handles the whole database."""


class Snapshot(NamedTuple):
    title: str
    revision: int
    size_bytes: int
    read_chunk: Callable[[int], str]
    """Returns the part at an offset. Raises Refused or OSError."""
    digest: str = ""
    """Only for a file of the operator's."""
    warnings: Sequence[str] = ()


def of_file(path: Path) -> Snapshot:
    """Raises InvalidSetup or OSError."""
    size_bytes, digest = path.stat().st_size, hashlib.sha256()
    with path.open("rb") as file:
        content_bytes = size_bytes - digest.digest_size
        for offset in range(0, content_bytes, restorer.CHUNK_BYTES):
            digest.update(file.read(min(restorer.CHUNK_BYTES, content_bytes - offset)))
        if file.read(digest.digest_size) != digest.digest():
            raise InvalidSetup(
                f"{path} is not a complete snapshot; give an uncompressed file of `snapshot save`"
            )
    try:
        with SnapshotFile(path) as snapshot:
            revision = max((revision_of(key) for key, _ in snapshot.rows(VERSIONS)), default=1)
    except NotBolt as error:
        raise InvalidSetup(f"{path} is not a snapshot: {error}") from None
    title = f"revision {revision} of {path.name}"
    return Snapshot(title, revision, size_bytes, partial(restorer.read_chunk, path), digest.hexdigest())


def reader_of_backup(seen: Observation) -> Machine:
    """Return the machine that is to read the backup. Any server can read a bucket. Raises InvalidSetup."""
    url, owner = seen.description.backup, seen.description.backup_on
    if not url:
        raise InvalidSetup("this cluster has no backup; name a snapshot file")
    servers = [machine for machine in seen.description.machines if machine.role is not Role.CLIENT]
    for server in sorted(servers, key=lambda server: server.name != owner):
        if server.name in seen.claims and (server.name == owner or url.startswith("s3://")):
            return server
    reason = seen.inspection.unreachable.get(owner, "it has no SSH")
    raise InvalidSetup(
        f"{owner} has the backup, but is not reached ({reason}); correct that, or name a snapshot file"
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
    ended = reader.call(
        restorer.extract, timeout_s=DATABASE_TIMEOUT_S, progress=progress, argv=argv, variables=variables
    )
    check_exit(ended, f"reading the backup in {url}")
    if not (found := re.search(r" has (revision (\d+) .*)", ended["output"])):
        raise Refused("its `backup restore` names no revision; run `clientctl deliver --upgrade`")
    return Snapshot(
        found[1],
        int(found[2]),
        reader.call(restorer.extracted_bytes),
        lambda offset: str(reader.call(restorer.read_extracted, offset=offset)),
        warnings=ended["errors"].splitlines(),
    )


def check_exit(ended: restorer.Exit, activity: str) -> None:
    """Raise Refused unless the program has succeeded."""
    if ended["status"] < 0:
        remedy = "if it has an earlier release, which needs more memory, run `clientctl deliver --upgrade`"
        raise Refused(f"{activity} {describe_exit(ended['status'])}; {remedy}")
    if ended["status"]:
        said = [f"it {describe_exit(ended['status'])}", *ended["errors"].strip().splitlines()][-1]
        raise Refused(f"{activity} has failed: {said.removeprefix('Error: ')}")
