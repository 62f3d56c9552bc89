"""A follower fetches the leader's snapshot despite broken connections and damaged files."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from raftd import config
from raftd.kv import TABLES
from raftd.shared.errors import DEADLINE_EXCEEDED, UNAVAILABLE, Status
from raftd.shared.limits import INTERVAL_S
from raftd.shared.pb import peer_pb2
from raftd.shared.transport.stream import StreamEnded
from raftd.snapshots.fetcher import SnapshotFetcher
from raftd.store import Store, snapshot
from raftd.store.files.directory import SNAPSHOT_FILE
from raftd.store.snapshot import copy_tables, crc_of_file
from tests.support.kv.directories import TOKEN, Member, entry, form_cluster, writing
from tests.support.volumes import FILE_SYSTEMS, mounted
from tests.support.waiting import until

SENT_INDEX = 30


def opened(directory: Path) -> Store:
    store = Store.open(directory, tables=TABLES, map_size=1 << 30, runtime=directory.parent)
    store.claim("n1", TOKEN)
    member = Member(store.identity.member_id, "n1", ("http://127.0.0.1:1",), ("http://127.0.0.1:2",))
    store.bootstrap(form_cluster(TOKEN, [member]))
    return store


def write_up_to(store: Store, last: int) -> None:
    """Apply and flush entries that change nothing."""
    with writing(store, apply=lambda transaction, applied: b"") as writer:
        entries = [entry(index) for index in range(store.position.last_index + 1, last + 1)]
        writer.submit(entries=entries, committed=entries)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.snapshots.fetcher.INTERVAL_S", 0.01)


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    with opened(tmp_path / "leader") as store:
        write_up_to(store, SENT_INDEX)
        with (tmp_path / "copy").open("wb") as file:
            copy_tables(store.data, file.fileno())
    return tmp_path / "copy"


class Leader:
    """Answers each request with the next of `answers`: an immediate error, or this many bytes followed by the
    end of the stream."""

    def __init__(self, copy: Path, answers: Sequence[Status | int], copy_ids: Sequence[int] = ()) -> None:
        self._content = copy.read_bytes()
        self._crc = crc_of_file(copy)
        self._answers = list(answers)
        self._copy_ids = list(copy_ids)
        self.requests: list[peer_pb2.SnapshotRequest] = []

    def widen_window(self, extra_bytes: int) -> None:
        pass

    @asynccontextmanager
    async def snapshot(self, leader: int, request: peer_pb2.SnapshotRequest) -> AsyncIterator[Leader]:
        self.requests.append(request)
        answer = self._answers.pop(0) if self._answers else len(self._content)
        if isinstance(answer, Status):
            raise answer
        copy_id = self._copy_ids.pop(0) if self._copy_ids else 7
        offset = request.offset if request.copy_id == copy_id else 0
        head = peer_pb2.SnapshotPart(
            copy_id=copy_id,
            size_bytes=len(self._content),
            crc=self._crc,
            last_included_index=SENT_INDEX,
            last_included_term=1,
        )
        data = self._content[offset : offset + answer]
        self._parts = [
            [head],
            [peer_pb2.SnapshotPart(data=data[:5000]), peer_pb2.SnapshotPart(data=data[5000:])],
        ]
        yield self

    async def receive_all(self) -> list[peer_pb2.SnapshotPart]:
        await trio.lowlevel.checkpoint()
        if not self._parts:
            raise StreamEnded
        return self._parts.pop(0)


async def fetch(store: Store, leader: Leader) -> SnapshotFetcher:
    """Fetch as long as the leader says that it is needed."""
    fetcher = SnapshotFetcher(store, leader)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetcher.run)
        with trio.fail_after(60):
            while not fetcher.is_ready.is_set():
                fetcher.need(1)
                with trio.move_on_after(INTERVAL_S):
                    await fetcher.is_ready.wait()
        nursery.cancel_scope.cancel()
    return fetcher


@pytest.mark.slow
async def test_a_fetch_resumes_where_the_connection_broke(tmp_path: Path, copy: Path) -> None:
    leader = Leader(copy, [8_000, Status(UNAVAILABLE, "gone"), 6_000])
    with opened(tmp_path / "data") as store:
        await fetch(store, leader)
    assert [(it.copy_id, it.offset) for it in leader.requests] == [
        (0, 0),
        (7, 8_000),
        (7, 8_000),
        (7, 14_000),
    ]
    with opened(tmp_path / "data") as store:
        assert store.state.applied_index == SENT_INDEX


async def test_another_copy_is_fetched_from_its_beginning(tmp_path: Path, copy: Path) -> None:
    """The leader has changed, or has deleted the copy."""
    leader = Leader(copy, [8_000], copy_ids=[7, 8])
    with opened(tmp_path / "data") as store:
        await fetch(store, leader)
    with opened(tmp_path / "data") as store:
        assert store.state.applied_index == SENT_INDEX


async def test_a_damaged_file_is_fetched_again(tmp_path: Path, copy: Path) -> None:
    leader = Leader(copy, [])
    crc, leader._crc = leader._crc, 1
    with opened(tmp_path / "data") as store:
        fetcher = SnapshotFetcher(store, leader)
        await fetcher._fetch(1)
        with pytest.raises(Exception, match="the snapshot's checksum does not match"):
            await fetcher._stage()
        assert not store.trimming._pins
        leader._crc = crc
        await fetch(store, leader)
    assert (tmp_path / "data" / SNAPSHOT_FILE).exists()


async def test_a_node_that_has_got_further_keeps_its_data(tmp_path: Path, copy: Path) -> None:
    """Another leader had the entries. The log may be trimmed beyond the snapshot by now."""
    with opened(tmp_path / "data") as store:
        store.trimming.kept_entries = 0
        for last in range(SENT_INDEX, 5 * SENT_INDEX):
            write_up_to(store, last)
        assert store.position.base_index > SENT_INDEX
        fetcher = SnapshotFetcher(store, Leader(copy, []))
        await fetcher._fetch(1)
        with pytest.raises(Exception, match="already ahead of the snapshot"):
            await fetcher._stage()
    assert not (tmp_path / "data" / SNAPSHOT_FILE).exists()


async def test_a_check_that_is_cancelled_has_ended(
    tmp_path: Path, copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No thread may still be using the files when the node restarts in this process."""
    check, limiter = snapshot.crc_of_file, trio.to_thread.current_default_thread_limiter()

    def cancel_first(path: Path, *args: Callable[[], None]) -> int:
        trio.from_thread.run_sync(scope.cancel)
        return check(path, *args)

    monkeypatch.setattr(snapshot, "crc_of_file", cancel_first)
    with opened(tmp_path / "data") as store:
        fetcher = SnapshotFetcher(store, Leader(copy, []))
        await fetcher._fetch(1)
        with trio.CancelScope() as scope:
            await fetcher._stage()
        assert scope.cancelled_caught
        assert limiter.borrowed_tokens == 0
    assert not (tmp_path / "data" / SNAPSHOT_FILE).exists()


async def test_nothing_is_fetched_onto_a_full_disk(
    tmp_path: Path, copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "COPY_SYNCED_BYTES", 4096)
    with opened(tmp_path / "data") as store:
        fetcher = SnapshotFetcher(store, Leader(copy, []))
        monkeypatch.setattr(Store, "free_bytes", lambda self: config.SNAPSHOT_SPARE_BYTES - 1)
        with pytest.raises(Status, match=r"the snapshot needs \d+ MiB more free disk space"):
            await fetcher._fetch(1)


@pytest.mark.parametrize("resource", ["blocks", "inodes"])
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
async def test_a_fetch_that_runs_out_of_space_leaves_nothing_behind(
    tmp_path: Path, copy: Path, monkeypatch: pytest.MonkeyPatch, kind: str, resource: str
) -> None:
    """The disk fills after the check. Each attempt has one more block or inode."""
    monkeypatch.setattr("raftd.snapshots.fetcher.missing_bytes", lambda *_: 0)
    with mounted(tmp_path, kind, 16) as volume:
        with opened(volume.path / "data") as store:
            fetcher, files = SnapshotFetcher(store, Leader(copy, [])), set(store.files.iterdir())
            failures = []
            monkeypatch.setattr(fetcher, "_report", failures.append)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fetcher.run)
                while not fetcher.is_ready.is_set():
                    assert set(store.files.iterdir()) == files
                    volume.leave(resource, left := len(failures))
                    fetcher.need(1)
                    await until(lambda: fetcher.is_ready.is_set() or len(failures) > left)
                    await until(lambda: fetcher.is_ready.is_set() or not fetcher._needed.is_set())
                    volume.free()
            assert failures
            assert all("no space" in str(it).lower() for it in failures)
        with opened(volume.path / "data") as store:
            assert store.state.applied_index == SENT_INDEX


async def test_a_fetch_from_a_silent_leader_is_abandoned(
    tmp_path: Path, copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another one may lead by now."""
    monkeypatch.setattr("raftd.snapshots.fetcher.SNAPSHOT_SILENCE_S", 0.01)
    leader = Leader(copy, [])
    monkeypatch.setattr(leader, "receive_all", trio.sleep_forever)
    with opened(tmp_path / "data") as store:
        with pytest.raises(Status, match="has sent nothing") as failed, trio.fail_after(60):
            await SnapshotFetcher(store, leader)._fetch(1)
    assert failed.value.code == DEADLINE_EXCEEDED
