"""LMDB's options: full durability, the pinned format, map sizes (hazards 59, 65, 66, 80)."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import lmdb
import pytest

from raftd.store import Store, StoreRefused
from raftd.store.limits import MAP_SIZE_BYTES, MAX_READERS
from tests.support.kv.directories import ROOT, TABLES, open_member, open_store, raw

SHOW_LIB_VERSION = """
import sys
from pathlib import Path
from tests.support.kv.directories import open_member
with open_member(Path(sys.argv[1])) as store:
    print(store.log.lmdb.lib_version()[:2], store.data.lmdb.lib_version()[:2])
"""


def test_every_commit_is_synced(tmp_path: Path) -> None:
    """Hazard 59."""
    with open_store(tmp_path / "data") as store:
        found = [store.log.lmdb.flags(), store.data.lmdb.flags()]
    for flags in found:
        assert flags["sync"]
        assert flags["metasync"]
        assert not flags["writemap"]
        assert not flags["map_async"]
        assert flags["lock"]


@pytest.mark.parametrize("default", ["1", "0", ""])
@pytest.mark.slow
def test_the_environment_does_not_choose_the_format(tmp_path: Path, default: str) -> None:
    """Hazard 80: LMDB_DEFAULT_LIB_VERSION flips what a new file becomes."""
    directory = tmp_path / "data"
    environment = {**os.environ, "LMDB_DEFAULT_LIB_VERSION": default}
    shown = subprocess.run(
        [sys.executable, "-c", SHOW_LIB_VERSION, str(directory)],
        env=environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert shown.stdout == "(0, 9) (0, 9)\n"
    with open_member(directory) as store:
        assert store.log.lmdb.lib_version()[:2] == store.data.lmdb.lib_version()[:2] == (0, 9)


@pytest.mark.parametrize("file", ["log.mdb", "data.mdb"])
def test_a_file_of_the_other_format_is_refused(tmp_path: Path, file: str) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    lmdb.open(str(directory / file), subdir=False, lib_version=1).close()
    with pytest.raises(StoreRefused, match=rf"cannot open .*{file}: .*not an LMDB file"):
        open_store(directory)


def test_a_file_that_is_no_database_is_refused(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    (directory / "data.mdb").write_bytes(b"garbage!" * 2048)
    with pytest.raises(StoreRefused, match=r"cannot open .*data\.mdb: "):
        open_store(directory)


@pytest.mark.parametrize("file", ["log.mdb", "data.mdb"])
def test_a_database_of_another_program_is_refused_and_left_alone(tmp_path: Path, file: str) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    with raw(directory, file) as other:
        with other.begin(write=True, db=other.open_db(b"mail")) as transaction:
            transaction.put(b"key", b"value")
    with pytest.raises(StoreRefused, match=f"{file} is a database of another program"):
        open_store(directory)
    with raw(directory, file) as other, other.begin() as reader:
        assert list(reader.cursor().iternext(values=False)) == [b"mail"]


def test_the_map_is_far_larger_than_the_file(tmp_path: Path) -> None:
    """Hazard 65: reserved once, never changed, and it costs no disk."""
    with Store.open(tmp_path / "data", tables=TABLES, runtime=tmp_path) as store:
        assert (
            store.log.lmdb.info()["map_size"]
            == store.data.lmdb.info()["map_size"]
            == MAP_SIZE_BYTES
            == 1 << 40
        )
        used = (tmp_path / "data" / "data.mdb").stat().st_blocks * 512
        assert used < 1 << 20
        assert store.space().size_bytes < 1 << 20


def test_more_readers_than_lmdb_has_by_default(tmp_path: Path) -> None:
    """Hazard 66: 126 slots are fewer than a busy node has readers."""
    with open_member(tmp_path / "data") as store, ExitStack() as readers:
        opened = [readers.enter_context(store.read()) for _ in range(300)]
        assert {reader.applied_index for reader in opened} == {1}


def test_too_many_readers_are_not_a_disk_error(tmp_path: Path) -> None:
    with open_member(tmp_path / "data") as store:
        assert store.data.lmdb.max_readers() >= MAX_READERS
        with ExitStack() as readers:
            for _ in range(store.data.lmdb.max_readers()):
                readers.enter_context(store.read())
            with pytest.raises(lmdb.ReadersFullError):
                readers.enter_context(store.read())
    assert not (tmp_path / "data" / "FENCED").exists()


@pytest.mark.processes
@pytest.mark.parametrize("addresses_gib", [512, 64, 8])
def test_a_process_with_few_addresses_has_smaller_maps(tmp_path: Path, addresses_gib: int) -> None:
    """A Raspberry Pi's 64-bit system has 512 GiB. The data get the most, and a copy of them fits,
    too."""
    program = f"""
import resource, sys
from pathlib import Path
resource.setrlimit(resource.RLIMIT_AS, ({addresses_gib} << 30, {addresses_gib} << 30))
from raftd.store.files.environment import Environment
from raftd.store import Store
from tests.support.kv.directories import TABLES
with Store.open(Path(sys.argv[1]) / "data", tables=TABLES, runtime=Path(sys.argv[1])) as store:
    (Path(sys.argv[1]) / "copy").mkdir()
    copy = Environment(Path(sys.argv[1]) / "copy", "data.mdb", TABLES, 1 << 40)
    print(store.log.map_bytes, store.data.map_bytes, copy.map_bytes, store.capacity_bytes)
    copy.close()
"""
    ended = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path)], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr
    log, data, copy, most = map(int, ended.stdout.split())
    assert log < data <= copy < addresses_gib << 30
    assert data >= addresses_gib << 27
    assert most == data * 7 // 8
