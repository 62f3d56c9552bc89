"""A snapshot of one member's tables is installed at another, completely or not at all (hazards 51, 52)."""

import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from raftd.core.messages import Entry, HardState
from raftd.store import CorruptRecord, Store, StoreRefused, verify
from raftd.store.files.directory import SNAPSHOT_FILE, SNAPSHOT_PART_FILE
from raftd.store.snapshot import copy_tables, crc_of_file, stage_snapshot
from tests.support.kv.directories import ROOT, TABLES, child_command, entry, open_member, raw, write
from tests.support.waiting import BOUND_S
from tests.unit.store.injection import needs_strace

SENT_INDEX = 40


@pytest.fixture(scope="module")
def sent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of tables with all up to SENT_INDEX, of term 2."""
    directory = tmp_path_factory.mktemp("sender")
    with open_member(directory / "data") as store:
        write(store, *history(SENT_INDEX))
        with (directory / "copy").open("wb") as file:
            assert copy_tables(store.data, file.fileno()) == SENT_INDEX
    return directory / "copy"


def history(last: int, term: int = 2) -> list[Entry]:
    return [entry(index, b"key%d=%d" % (index, index), term=term) for index in range(2, last + 1)]


def lay_ready(directory: Path, sent: Path, member_id: int) -> None:
    shutil.copy(sent, directory / SNAPSHOT_PART_FILE)
    stage_snapshot(directory, TABLES, member_id, SENT_INDEX, 2, crc_of_file(sent))


def rows(store: Store) -> dict[bytes, bytes]:
    with store.read() as reader:
        return dict(reader.scan("keys", b""))


EXPECTED = {b"key%d" % index: b"%d" % index for index in range(2, SENT_INDEX + 1)}


def test_a_member_far_behind_continues_from_a_snapshot(tmp_path: Path, sent: Path) -> None:
    directory = tmp_path / "data"
    with open_member(directory) as store:
        member_id = store.identity.member_id
        store.write_log([(HardState(5, 7), history(4, term=1))])
        lay_ready(directory, sent, member_id)
        assert rows(store) == {}
    for _ in range(2):
        with open_member(directory) as store:
            assert rows(store) == EXPECTED
            recovered = store.recover()
            assert (recovered.base_index, recovered.base_term, recovered.entries) == (SENT_INDEX, 2, [])
            assert (recovered.hard_state, store.identity.member_id) == (HardState(5, 7), member_id)
            assert verify(store).problems == ()
    with open_member(directory) as store:
        write(store, entry(SENT_INDEX + 1, b"more=x", term=5))
    with open_member(directory) as store:
        assert rows(store) == EXPECTED | {b"more": b"x"}
        assert verify(store).problems == ()


def test_newer_entries_of_the_same_history_stay(tmp_path: Path, sent: Path) -> None:
    """This member may have acknowledged them."""
    directory = tmp_path / "data"
    with open_member(directory) as store:
        entries = history(SENT_INDEX + 5)
        store.write_log([(HardState(2, None), entries)])
        lay_ready(directory, sent, store.identity.member_id)
    with open_member(directory) as store:
        recovered = store.recover()
        assert recovered.entries == entries[SENT_INDEX - 1 :]
        assert (recovered.applied_index, recovered.base_term) == (SENT_INDEX, 2)
        assert verify(store).problems == ()


def test_entries_of_another_history_are_dropped(tmp_path: Path, sent: Path) -> None:
    directory = tmp_path / "data"
    with open_member(directory) as store:
        store.write_log([(HardState(3, None), history(SENT_INDEX + 5, term=1))])
        lay_ready(directory, sent, store.identity.member_id)
    with open_member(directory) as store:
        assert store.recover().entries == []
        assert store.position.last_index == SENT_INDEX
        assert verify(store).problems == ()


def damaged(content: bytes) -> bytes:
    """With another digit in one value."""
    at = content.index(b"\xc4\x0217") + 2
    return content[:at] + b"9" + content[at + 1 :]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (damaged, "corrupt data: table keys, record 6b65793137: its checksum does not match"),
        (lambda content: b"", "corrupt data: table meta, record state: it is missing"),
    ],
)
def test_a_damaged_snapshot_is_not_installed(tmp_path: Path, sent: Path, change: object, reason: str) -> None:
    directory = tmp_path / "data"
    with open_member(directory) as store:
        write(store, entry(2, b"mine=1"))
        part = directory / SNAPSHOT_PART_FILE
        part.write_bytes(change(sent.read_bytes()))
        with pytest.raises(StoreRefused) as refused:
            stage_snapshot(directory, TABLES, store.identity.member_id, SENT_INDEX, 2, crc_of_file(part))
        assert reason in refused.value.text
        assert "\n" not in refused.value.text
    with open_member(directory) as store:
        assert rows(store) == {b"mine": b"1"}
        assert not (directory / SNAPSHOT_FILE).exists()
        assert not (directory / SNAPSHOT_PART_FILE).exists()


def test_a_copy_that_lacks_a_row_is_not_installed(tmp_path: Path, sent: Path) -> None:
    """Every row in it is sound, and so is the file."""
    with open_member(tmp_path / "data") as store:
        part = store.directory / SNAPSHOT_PART_FILE
        part.write_bytes(sent.read_bytes())
        with raw(store.directory, SNAPSHOT_PART_FILE) as copy:
            table = copy.open_db(b"keys")
            with copy.begin(write=True) as transaction:
                assert transaction.delete(b"key17", db=table)
        with pytest.raises(
            CorruptRecord, match=f"{SENT_INDEX - 2} records do not match the {SENT_INDEX - 1} "
        ):
            stage_snapshot(store.directory, TABLES, 1, SENT_INDEX, 2, crc_of_file(part))
        assert not (store.directory / SNAPSHOT_FILE).exists()


@pytest.mark.parametrize("change", [lambda content: content[:5000], damaged, lambda content: b""])
def test_a_snapshot_that_was_altered_in_transit_is_not_installed(
    tmp_path: Path, sent: Path, change: object
) -> None:
    with open_member(tmp_path / "data") as store:
        (store.directory / SNAPSHOT_PART_FILE).write_bytes(change(sent.read_bytes()))
        with pytest.raises(StoreRefused, match="the snapshot's checksum does not match"):
            stage_snapshot(store.directory, TABLES, 1, SENT_INDEX, 2, crc_of_file(sent))


@pytest.mark.processes
@needs_strace
@pytest.mark.parametrize("system_call", ["unlink", "rename", "fsync", "fdatasync", "pwrite64"])
def test_killed_at_each_system_call(tmp_path: Path, sent: Path, system_call: str) -> None:
    """Wherever the start that installs the snapshot is killed, it leaves either the old state or the new
    one."""
    with open_member(tmp_path / "before") as store:
        write(store, entry(2, b"mine=1"))
        lay_ready(tmp_path / "before", sent, store.identity.member_id)
    for nth in range(1, 100):
        directory = tmp_path / f"killed-{nth}" / "data"
        shutil.copytree(tmp_path / "before", directory)
        inject = f"inject={system_call}:signal=KILL:when={nth}"
        strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={system_call}", "-e", inject]
        command = [*strace, *child_command(directory, "hold")]
        ended = subprocess.run(
            command, cwd=ROOT, capture_output=True, timeout=BOUND_S, check=False, input=b""
        )
        with open_member(directory) as store:
            assert rows(store) == EXPECTED
            assert store.position.last_index == SENT_INDEX
            assert verify(store).problems == ()
        shutil.rmtree(directory)
        if ended.returncode == 0:
            break
        assert ended.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL), ended
    assert ended.returncode == 0
    assert nth > 1, "the start makes no such call"
