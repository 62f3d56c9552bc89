"""`snapshot save`: failing over between servers, and writing to files, pipes and FIFOs."""

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from clientctl.connection.administration import Administration
from clientctl.errors import NotDone
from clientctl.main import run
from raftd.shared.errors import UNAVAILABLE, UNIMPLEMENTED, Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.stream import StreamEnded
from raftd.testing import Cluster
from tests.support.fifos import reading

DOWN = "127.0.0.1:1"
SNAPSHOT = b"database" * 1000
WHOLE = (SNAPSHOT, sha256(SNAPSHOT).digest())


@pytest.fixture(scope="module")
def endpoints() -> Iterator[str]:
    """A server that is down, and one that is not."""
    with Cluster(1) as cluster:
        with cluster.client() as client:
            client.put("a", "1")
        yield f"{DOWN},{cluster.members[0].endpoint}"


def test_the_next_endpoint_is_taken(endpoints: str, tmp_path: Path) -> None:
    path = tmp_path / "backup.db"
    assert run(["--endpoints", endpoints, "snapshot", "save", str(path)]) == 0
    assert run(["snapshot", "status", str(path)]) == 0


def test_a_backup_is_piped(endpoints: str, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert run(["--endpoints", endpoints, "snapshot", "save", "-"]) == 0
    piped = capfdbinary.readouterr()
    assert piped.err == b"Snapshot saved at -\n"
    (tmp_path / "backup.db").write_bytes(piped.out)
    assert run(["snapshot", "status", str(tmp_path / "backup.db")]) == 0


def test_a_file_may_be_called_like_the_pipe(
    endpoints: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    """`./-` is the usual way to say so."""
    monkeypatch.chdir(tmp_path)
    assert run(["--endpoints", endpoints, "snapshot", "save", "./-"]) == 0
    assert run(["snapshot", "status", "./-"]) == 0
    assert (tmp_path / "-").stat().st_size > 0
    assert b"Snapshot saved at" in capfdbinary.readouterr().out


def test_a_backup_goes_into_a_fifo(endpoints: str, tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    read = reading(fifo)
    assert run(["--endpoints", endpoints, "snapshot", "save", str(fifo)]) == 0
    (tmp_path / "backup.db").write_bytes(read())
    assert run(["snapshot", "status", str(tmp_path / "backup.db")]) == 0


def test_what_cannot_be_written_is_reported(
    endpoints: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(["--endpoints", endpoints, "snapshot", "save", str(tmp_path / "none" / "file")]) == 3
    assert capfd.readouterr().err == f"Error: cannot write {tmp_path}/none/file: No such file or directory\n"


def contents(directory: Path) -> list[bytes]:
    return [each.read_bytes() for each in directory.iterdir()]


class Servers:
    """Each sends the parts of a snapshot; the last part may be a failure."""

    def __init__(self, **parts: tuple[bytes | Status, ...]) -> None:
        self._parts = parts

    @asynccontextmanager
    async def dial(self, address: str) -> AsyncIterator[Any]:
        waiting = list(self._parts[address.partition(":")[0]])

        async def receive_all() -> list[rpc.SnapshotResponse]:
            if not waiting:
                raise StreamEnded
            part = waiting.pop(0)
            if isinstance(part, Status):
                raise part
            return [rpc.SnapshotResponse(blob=part)]

        @asynccontextmanager
        async def stream(method: object, request: object) -> AsyncIterator[SimpleNamespace]:
            if not isinstance(request, rpc.SnapshotRequest):
                raise Status(UNIMPLEMENTED, "unknown method")
            yield SimpleNamespace(receive_all=receive_all)

        yield SimpleNamespace(stream=stream)


async def test_a_server_that_is_lost_halfway_is_followed_by_the_next(tmp_path: Path) -> None:
    servers = Servers(n1=(SNAPSHOT[:3000], Status(UNAVAILABLE, "lost")), n2=WHOLE)
    client = Administration(["n1:1", "n2:1"], dial=servers.dial)
    await client.save_snapshot(tmp_path / "backup.db")
    assert (tmp_path / "backup.db").read_bytes() == b"".join(WHOLE)


async def test_a_partly_piped_backup_is_not_restarted(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    read = reading(tmp_path / "fifo")
    servers = Servers(n1=(SNAPSHOT[:3000], Status(UNAVAILABLE, "lost")), n2=WHOLE)
    client = Administration(["n1:1", "n2:1"], dial=servers.dial)
    with pytest.raises(NotDone, match="lost"):
        await client.save_snapshot(tmp_path / "fifo")
    assert read() == SNAPSHOT[:3000]


@pytest.mark.parametrize("parts", [(SNAPSHOT,), (Status(UNAVAILABLE, "lost"),)])
async def test_an_incomplete_download_keeps_the_old_backup(
    tmp_path: Path, parts: tuple[bytes | Status, ...]
) -> None:
    (tmp_path / "backup.db").write_bytes(b"old")
    client = Administration(["n1:1"], timeout=0, dial=Servers(n1=parts).dial)
    with pytest.raises(NotDone):
        await client.save_snapshot(tmp_path / "backup.db")
    assert contents(tmp_path) == [b"old"]


@pytest.mark.parametrize("harm", [lambda it: it.replace(b"balance=1", b"balance=9"), lambda it: it[:-32]])
def test_status_fails_where_a_restore_would(endpoints: str, tmp_path: Path, harm) -> None:
    path = tmp_path / "backup.db"
    assert run(["--endpoints", endpoints, "put", "account", "balance=1"]) == 0
    assert run(["--endpoints", endpoints, "snapshot", "save", str(path)]) == 0
    path.write_bytes(harm(path.read_bytes()))
    assert run(["snapshot", "status", str(path)]) != 0
    assert run(["snapshot", "status", str(path), "--skip-hash-check"]) == 0
