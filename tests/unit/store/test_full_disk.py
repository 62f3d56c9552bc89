"""A disk without space or inodes loses nothing and needs no reboot (hazard 64)."""

import errno
import shutil
import threading
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from raftd.shared.errors import RESOURCE_EXHAUSTED, Status
from raftd.snapshots import compact_copy
from raftd.store import AppliedState, DiskFull, Fenced, Flushed, Logged, Store, flusher, verify
from raftd.store.files.directory import SNAPSHOT_PART_FILE
from raftd.store.limits import UNJOURNALED_BYTES
from raftd.store.log import journaled_database
from raftd.store.snapshot import stage_snapshot
from tests.support.kv.directories import TABLES, entry, open_member, write, writing
from tests.support.volumes import FILE_SYSTEMS, mounted
from tests.support.waiting import BOUND_S
from tests.unit.store.injection import needs_strace, run_injected


@pytest.fixture(params=FILE_SYSTEMS)
def volume(request: pytest.FixtureRequest, tmp_path: Path):
    with mounted(tmp_path, request.param, 16) as volume:
        (volume.path / "data-runtime").symlink_to(tmp_path)
        yield volume


def put(index: int, value_bytes: int = 5000):
    """Overwrites a key now and then. Its value is large enough that a write of it can be cut short."""
    return entry(index, b"key%d=" % (index % 7) + bytes([index % 256]) * value_bytes)


def check(directory: Path, acknowledged: list) -> None:
    """The directory opens and is intact, its log has these entries, and its tables have their effects."""
    with open_member(directory) as store:
        assert verify(store).problems == ()
        unapplied = store.recover().entries
        _, logged = store.load_entries(2, 1 << 30) if store.position.last_index > 1 else (0, [])
        assert logged[: len(acknowledged)] == acknowledged
        with writing(store) as writer:
            writer.submit(committed=unapplied)
        with store.read() as reader:
            for key, value in dict(it.payload.split(b"=", 1) for it in logged).items():
                assert reader.get("keys", key) == value


class Life:
    """Everything that a member does to its disk, in steps."""

    STEPS = ("first_start", "write", "recover", "copy", "install")

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.acknowledged: list = []

    def first_start(self) -> None:
        open_member(self.directory).close()

    def write(self) -> None:
        with open_member(self.directory) as store:
            with writing(store) as writer:
                for index in range(2, 8):
                    writer.submit(entries=[put(index)], committed=[put(index)], flush_now=index == 4)
            while not writer.reports.empty():
                for report in writer.next_reports():
                    if isinstance(report, Exception):
                        raise report
                    if isinstance(report, Logged):
                        self.acknowledged += report.job.entries

    def recover(self) -> None:
        """Start after a kill, which has left entries in the journal."""
        with open_member(self.directory) as store:
            try:
                store.write_log([(None, [put(8, 50_000)])])
                self.acknowledged.append(put(8, 50_000))
            finally:
                store.abort_log()
        open_member(self.directory).close()

    def copy(self) -> None:
        with open_member(self.directory) as store, compact_copy.refused_if_full(store):
            with (store.files / SNAPSHOT_PART_FILE).open("wb", buffering=0) as file:
                copy = compact_copy.copy_into(store, file)
            stage_snapshot(store.files, TABLES, store.identity.member_id, copy.last_index, 1, copy.crc)

    def install(self) -> None:
        open_member(self.directory).close()


@pytest.mark.parametrize("resource", ["blocks", "inodes"])
@pytest.mark.parametrize("step", Life.STEPS)
def test_space_runs_out_at_every_point(volume, monkeypatch, step: str, resource: str) -> None:
    """The step gets no block or inode, then one, and so on until it succeeds."""
    monkeypatch.setattr(compact_copy, "check_disk_space", lambda _: None)  # the disk fills after the check
    monkeypatch.setattr("raftd.store.files.file_size.PREALLOCATE_BYTES", 8192)
    monkeypatch.setattr("raftd.store.files.file_size.PREALLOCATE_BELOW_BYTES", 2048)
    for left in count():
        life, refusal = Life(volume.path / "data"), None
        for earlier in Life.STEPS[: Life.STEPS.index(step)]:
            getattr(life, earlier)()
        volume.leave(resource, left)
        try:
            getattr(life, step)()
        except (DiskFull, Status) as error:
            refusal = error
        volume.free()
        check(life.directory, life.acknowledged)
        shutil.rmtree(life.directory)
        if refusal is None:
            break
        assert "no space in data directory" in refusal.text
        assert isinstance(refusal, DiskFull) or refusal.code == RESOURCE_EXHAUSTED
    assert left or (resource, step) in {("inodes", "write"), ("inodes", "recover")}


def test_a_large_write_that_finds_no_space_in_the_database_goes_into_the_journal(volume) -> None:
    """The journal has grown meanwhile, although it has not been used."""
    directory, entries = volume.path / "data", [put(index, UNJOURNALED_BYTES) for index in range(2, 22)]
    with open_member(directory) as store:
        for number, each in enumerate(entries):
            if number == 12:
                volume.leave("blocks", 0)
            store.write_log([(None, [each])])
            store.maintain_log()
        store.abort_log()
    volume.free()
    check(directory, entries)


@pytest.fixture
def retried(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Counts the attempts to repeat a flush."""
    attempts, undo_flush = threading.Semaphore(0), Store.undo_flush

    def counted(store: Store) -> None:
        undo_flush(store)
        attempts.release()

    monkeypatch.setattr(flusher, "FULL_DISK_RETRY_S", 0.001)
    monkeypatch.setattr(Store, "undo_flush", counted)
    return attempts


def test_a_flush_waits_for_space_while_entries_are_applied(volume, retried) -> None:
    """Many new rows split blocks, and changed rows alter checksums: neither may be counted twice."""
    directory = volume.path / "data"
    entries = [put(index) for index in range(2, 20)]
    entries += [entry(index, b"new%d=v" % index) for index in range(20, 1000)]
    with open_member(directory) as store:
        write(store, *entries[:5])
        write(store, *entries[5:], applied=False)
        volume.leave("blocks", 1)
        with writing(store) as writer:
            writer.submit(committed=entries[5:-1], flush_now=True)
            for _ in range(2):
                assert retried.acquire(timeout=BOUND_S)
            writer.submit(committed=entries[-1:])
            volume.free()
            assert writer.next_visible() == entries[-2].index
        assert writer.next_reports() == [Flushed(entries[-1].index)]
    check(directory, entries)


def test_the_writer_stops_when_the_memtables_are_full_too(volume) -> None:
    directory, entries = volume.path / "data", [put(2, 100_000), put(3, 100_000)]
    with open_member(directory) as store:
        write(store, *entries, applied=False)
        store.max_unflushed_bytes = 100_000
        volume.leave("blocks")
        with writing(store) as writer:
            for each in entries:
                writer.submit(committed=[each])
            (full,) = writer.next_reports()
            assert isinstance(full, DiskFull)
    volume.free()
    check(directory, entries)


@pytest.mark.parametrize("ending", ["space returns", "the journal is full"])
def test_the_log_continues_in_its_journal(volume, monkeypatch, ending: str) -> None:
    monkeypatch.setattr(journaled_database, "JOURNAL_COMMIT_DELAY_S", 0.0)
    directory, acknowledged = volume.path / "data", []

    def append(store: Store) -> None:
        new = put(store.position.last_index + 1, 50_000)
        store.write_log([(None, [new])])
        acknowledged.append(new)
        store.maintain_log()

    with open_member(directory) as store:
        append(store)
        volume.leave("blocks")
        for _ in range(5):
            append(store)
        assert store.commit_began_s is None, "the watchdog would take the disk for hung"
        if ending == "space returns":
            volume.free()
            append(store)
            assert store.load_entries(2, 1 << 30)[1] == acknowledged
        else:
            with suppress(DiskFull):
                while True:
                    append(store)
            volume.free()
        store.abort_log()
    check(directory, acknowledged)


def test_trimming_survives_a_postponed_commit(volume, monkeypatch) -> None:
    """Trimming reaches the journal only with the next write."""
    monkeypatch.setattr(journaled_database, "JOURNAL_COMMIT_DELAY_S", 0.0)
    with open_member(volume.path / "data") as store:
        write(store, *(entry(index) for index in range(2, 100)))
        store.trimming.kept_entries = 0
        volume.leave("blocks")
        store.write_log([(None, [put(100, 500_000)])])
        store.maintain_log()
        volume.free()
        store.commit_log()
        assert store.position.base_index > 0
    with open_member(volume.path / "data") as store:
        assert verify(store).problems == ()
        assert store.recover().entries == [put(100, 500_000)]


@needs_strace
@pytest.mark.parametrize(
    ("file", "system_call", "error"),
    [("log.journal", "pwrite64", "EDQUOT"), ("log.mdb", "writev", "EIO"), ("data.mdb", "writev", "EIO")],
)
def test_free_space_is_no_evidence(tmp_path: Path, file: str, system_call: str, error: str) -> None:
    """A quota does not show in it, and whoever filled the disk may have freed it again."""
    directory = tmp_path / "data"
    open_member(directory).close()
    ended = run_injected(directory, file, system_call, f"error={error}", 2, 5)
    assert "INJECTED" in (tmp_path / "trace").read_text()
    assert ended.returncode == (1 if file == "log.journal" else 0), ended
    with open_member(directory) as store:
        assert verify(store).problems == ()
        assert store.position.last_index > ended.stdout.count("durable")


def test_a_failed_sync_fences_even_on_a_full_disk(volume, monkeypatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with open_member(volume.path / "data") as store:
        write(store, put(2))
        volume.leave("blocks")
        with monkeypatch.context() as patch:
            patch.setattr("raftd.store.files.directory._fdatasync", fail)
            with pytest.raises(Fenced, match="a sync failed: No space"):
                store.write_log([(None, [put(3)])])
    volume.free()
    with pytest.raises(Fenced):
        open_member(volume.path / "data")


@pytest.mark.processes
@pytest.mark.needs("root", "mount", "mkfs.ext4")
def test_a_thin_volume_whose_pool_is_full_fences(tmp_path: Path, retried) -> None:
    """The file system accepts LMDB's writes, and the kernel fails their writeback."""
    with mounted(tmp_path, "tmpfs", 32) as pool, mounted(pool.path, "ext4", 64) as volume:
        (volume.path / "data-runtime").symlink_to(tmp_path)
        with open_member(volume.path / "data") as store:
            write(store, put(2, 1_000_000), applied=False)
            pool.leave("blocks")
            with writing(store) as writer:
                writer.submit(committed=[put(2, 1_000_000)], flush_now=True)
                (fenced,) = writer.next_reports()
            assert isinstance(fenced, Fenced)
            assert "mdb_txn_commit" in fenced.text
            assert not retried.acquire(blocking=False), "the first error was taken for a full disk"


def test_a_flush_learns_that_no_entry_can_be_applied_without_it(tmp_path):
    """On a full disk it then gives up, so that the member does not stay the leader."""
    with open_member(tmp_path / "data") as store:
        store.max_unflushed_bytes = 100
        with closing(AppliedState(store)) as state:
            blocks = []
            for index in (2, 3, 4):
                state.note_applied(entry(index, bytes(60)))
                state.begin_flush_if_due(0, is_requested=True)
                blocks.append(state.flush.blocks_applying.is_set())
            assert blocks == [False, False, True]
