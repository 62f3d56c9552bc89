"""Runs on a machine, as root: makes a snapshot of the backup or of earlier data, or replaces a node's data.

Each restore, and each undo, keeps a record on each node, so that any step can be repeated after a crash.
`clientctl/FORMATS.md` describes the files. Functions may raise Refused or OSError.
"""

from __future__ import annotations

import base64
import errno
import json
import os
import shutil
import subprocess
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python.host import Refused, entries_of, has_data, run, write_text
from clientctl.tools.machines.system_python.session import at_hangup, progress, root
from clientctl.tools.machines.system_python.systemd import Systemd

STAGED, STOPPING, EMPTYING, FILLING, SWITCHED, DONE = range(6)
"""The stages of a restore on a node. Until some node is past `STAGED`, the cluster is untouched."""
CHUNK_BYTES: Final = 1 << 20
SPARE_BYTES: Final = 768 << 20
"""Reading the backup leaves this much space for the servers on its disk, but at most an eighth of the disk,
and half of what was free."""
NODE_SPARE_BYTES: Final = 256 << 20
SPARE_DIVISOR: Final = 8
"""Both as in `raftd.config`."""
CHECK_S: Final = 0.1
_RECORD_FILE: Final = "record.json"
_SNAPSHOT_FILE: Final = "snapshot.db"
EXTRACTED: Final = f"/var/cache/raftd-restore/{_SNAPSHOT_FILE}"


class Record(TypedDict):
    id: int
    """When the restore began, in seconds since 1970; always greater than the id of any earlier restore."""
    command: str
    """The arguments of `clientctl restore` that resume this restore."""
    digest: str
    """The digest of the operator's snapshot file, if a file is restored. For an undo, it is a fixed text if
    the undo restores a snapshot, and otherwise empty."""
    title: str
    """What is restored, in words."""
    nodes: list[str]
    returns_to: int
    """The record's own id, or the id of the first unfinished restore that this one supersedes. An undo brings
    back the data from before this id."""
    stage: int
    incoming: str
    """The directory whose content becomes this node's data; empty if the node keeps what it has."""


class Volume(TypedDict):
    records: list[Record]
    """Oldest first."""
    kept: list[int]
    """The ids of the restores whose earlier data is still on this machine."""
    free_bytes: int
    """The space that will be free in the data directory's parent, after the old data has been moved there."""
    capacity_bytes: int
    """How much the data directory can hold."""
    spare_bytes: int
    """The space that a node must leave free when it fills a data directory."""


class Exit(TypedDict):
    status: int
    output: str
    errors: str


def staged_data(name: str, number: int) -> str:
    return f"/var/lib/raftd/{name}.restore-{number}/data"


def earlier_data(name: str, number: int) -> str:
    return f"/var/lib/raftd/{name}.before-{number}"


def present_data(name: str) -> str:
    return f"/var/lib/raftd/{name}"


def received_snapshot(name: str, number: int) -> str:
    return f"/var/lib/raftd/{name}.restore-{number}/{_SNAPSHOT_FILE}"


def earlier_snapshot(name: str) -> str:
    return f"/var/lib/raftd/{name}.undo/{_SNAPSHOT_FILE}"


def volume(name: str) -> Volume:
    data = _data_directory(name)
    records = _read_records(name)
    parent = next(path for path in data.parents if path.exists())
    free_bytes = capacity_bytes = shutil.disk_usage(parent).free + sum(
        map(_size_of, _unused_workspaces(name))
    )
    if data.exists() and data.stat().st_dev != parent.stat().st_dev:
        free_bytes -= _size_of(data)
        capacity_bytes = shutil.disk_usage(data).free + _size_of(data)
    ids = [record["id"] for record in records]
    kept_ids = [number for number in ids if has_data(Path(root() + earlier_data(name, number)))]
    spare_bytes = min(NODE_SPARE_BYTES, shutil.disk_usage(parent).total // SPARE_DIVISOR)
    return Volume(
        records=records,
        kept=kept_ids,
        free_bytes=free_bytes,
        capacity_bytes=capacity_bytes,
        spare_bytes=spare_bytes,
    )


# The machine that makes the snapshot


def extract(argv: list[str], variables: dict[str, str], path: str = EXTRACTED) -> Exit:
    """Run a program with the new file `path` as its last argument. The file lasts as long as the
    connection."""
    scratch = Path(root() + path).parent
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir(mode=0o700, parents=True)
    at_hangup(lambda: shutil.rmtree(scratch, ignore_errors=True))
    free_bytes = shutil.disk_usage(scratch).free
    spare_bytes = min(SPARE_BYTES, shutil.disk_usage(scratch).total // SPARE_DIVISOR, free_bytes // 2)

    def check_space() -> None:  # a backup is compressed, so the need is not known in advance
        if shutil.disk_usage(scratch).free < spare_bytes:
            raise Refused(
                f"creating the snapshot needs more than the {(free_bytes - spare_bytes) >> 20} MiB that "
                f"{Path(path).parents[1]} can spare; make room there for twice the size of the database, or "
                "name a snapshot file"
            )

    progress("reading the backup" if path == EXTRACTED else "reading its earlier data")
    try:
        return _run([*argv, root() + path], {"TMPDIR": str(scratch), **variables}, check_space)
    except Refused:
        shutil.rmtree(scratch)
        raise


def extracted_bytes(path: str) -> int:
    return Path(root() + path).stat().st_size


def read_extracted(path: str, offset: int) -> str:
    return read_chunk(Path(root() + path), offset)


def drop_extracted(path: str) -> None:
    shutil.rmtree(Path(root() + path).parent, ignore_errors=True)


def read_chunk(path: Path, offset: int) -> str:
    """Return a part of a file in the form that `receive` takes."""
    with path.open("rb") as file:
        file.seek(offset)
        return base64.b64encode(zlib.compress(file.read(CHUNK_BYTES), 1)).decode()


# A node


def discard(name: str) -> None:
    """Delete what was prepared here for restores that this node has not begun."""
    for workspace in _unused_workspaces(name):
        shutil.rmtree(workspace)


def receive(name: str, number: int, chunk: str) -> None:
    """Append to the snapshot. Unless `stage` succeeds, it is deleted when the connection ends."""
    workspace = _workspace(name, number)

    def clean_up() -> None:
        if not (workspace / _RECORD_FILE).exists():
            shutil.rmtree(workspace, ignore_errors=True)

    if not workspace.exists():
        workspace.mkdir(mode=0o700, parents=True)
        at_hangup(clean_up)
    with (workspace / _SNAPSHOT_FILE).open("ab") as file:
        file.write(zlib.decompress(base64.b64decode(chunk)))


def stage(name: str, record: Record, argv: list[str]) -> Exit:
    """Fill a new data directory beside the node's own. `argv` is given the snapshot and that directory."""
    snapshot = _workspace(name, record["id"]) / _SNAPSHOT_FILE
    staged_directory = root() + record["incoming"]
    progress("checking the snapshot, and restoring it into a new data directory")
    result = _run([*argv, str(snapshot), staged_directory], {})
    snapshot.unlink()
    if not result["status"]:
        _save_stage(name, record, STAGED)
    return result


def stop(name: str, record: Record) -> None:
    """Stop the node, unless it has the new data already. It stays off over a reboot."""
    reached_stage = next(
        (stored["stage"] for stored in _read_records(name) if stored["id"] == record["id"]), STAGED
    )
    if reached_stage < STOPPING:
        _save_stage(name, record, STOPPING)
    if reached_stage < SWITCHED:
        Systemd(root()).control("disable", "--now", f"raftd@{name}")


def switch(name: str, number: int) -> None:
    """Move the stopped node's data aside, and the incoming data into its place."""
    data = _data_directory(name)
    records = _read_records(name)
    # A restore before `first_id` has ended without this node. Its moves must not be resumed, because they
    # would touch the node's present data.
    first_id = next((record["returns_to"] for record in records if record["id"] == number), number)
    for record in records:
        if record["id"] < first_id:
            continue
        if record["id"] == number and record["stage"] == STOPPING:
            _save_stage(name, record, EMPTYING if record["incoming"] else SWITCHED)
        # An earlier restore may have been cut off here. Its moves come first, so that no files get mixed.
        if record["stage"] == EMPTYING:
            _move_content(data, Path(root() + earlier_data(name, record["id"])))
            _save_stage(name, record, FILLING)
        if record["stage"] == FILLING:
            incoming = Path(root() + record["incoming"])
            _move_content(incoming, data)
            with suppress(FileNotFoundError):
                incoming.rmdir()
            if not root():
                run("chown", "--recursive", "raftd:raftd", *map(str, [data, *entries_of(data)]))
            _save_stage(name, record, SWITCHED)


def finish(name: str, number: int) -> None:
    for record in _read_records(name):
        shutil.rmtree(root() + staged_data(name, record["id"]), ignore_errors=True)
        if record["id"] == number:
            _save_stage(name, record, DONE)


def _data_directory(name: str) -> Path:
    return Path(root() + present_data(name))


def _workspace(name: str, number: int) -> Path:
    return Path(root() + staged_data(name, number)).parent


def _read_records(name: str) -> list[Record]:
    records: list[Record] = []
    for path in _data_directory(name).parent.glob(f"{name}.restore-*/{_RECORD_FILE}"):
        try:
            records.append(json.loads(path.read_bytes()))
        except ValueError:
            raise Refused(f"{path} is damaged; delete it") from None
    return sorted(records, key=lambda record: record["id"])


def _unused_workspaces(name: str) -> list[Path]:
    begun = [_workspace(name, record["id"]) for record in _read_records(name) if record["stage"] > STAGED]
    return [path for path in _data_directory(name).parent.glob(f"{name}.restore-*") if path not in begun]


def _save_stage(name: str, record: Record, reached_stage: int) -> None:
    record["stage"] = reached_stage
    workspace = _workspace(name, record["id"])
    write_text(workspace / _RECORD_FILE, json.dumps(record))
    _sync(workspace, workspace.parent)


def _move_content(source: Path, target: Path) -> None:
    """Move all entries of `source` into `target`. The directories themselves stay, because either may be a
    mount point."""
    target.mkdir(mode=0o700, exist_ok=True)
    for entry in entries_of(source):
        try:
            entry.rename(target / entry.name)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            run("cp", "--archive", str(entry), str(target))
            run("sync", "--file-system", str(target))
            run("rm", "--recursive", str(entry))
    _sync(target.parent, target, *filter(Path.exists, [source]))


def _sync(*directories: Path) -> None:
    for directory in directories:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _size_of(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # the node may be running
            size_bytes += path.lstat().st_blocks * 512
    return size_bytes


def _run(argv: list[str], variables: dict[str, str], check: Callable[[], None] = lambda: None) -> Exit:
    """Run a program until it ends, the connection does, or `check` raises."""
    with subprocess.Popen(
        argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, **variables},
        text=True,
        errors="replace",
    ) as process:
        at_hangup(process.kill)
        with suppress(OSError):  # if memory runs out, the kernel should kill this process, not a server
            Path(f"/proc/{process.pid}/oom_score_adj").write_text("1000")
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    output, errors = process.communicate(timeout=CHECK_S)
                    return Exit(status=process.returncode, output=output, errors=errors)
                check()
        finally:
            process.kill()
