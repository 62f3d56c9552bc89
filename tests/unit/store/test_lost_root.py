"""A disk that loses synced blocks may leave a database with an old page as its root."""

import shutil
from mmap import PAGESIZE
from pathlib import Path

import lmdb
import pytest

from raftd.store import CorruptRecord, Damaged
from raftd.store.tables.row_counts import Blocks
from raftd.store.tables.row_encoding import encode_rows
from tests.support.kv.directories import open_member, raw


@pytest.mark.parametrize("file", ["data.mdb", "log.mdb"])
def test_a_database_of_ours_without_its_tables_is_damaged(tmp_path: Path, file: str) -> None:
    """So the node repairs itself, and does not take it for another program's."""
    directory = tmp_path / "data"
    open_member(directory).close()
    with raw(directory, file) as database, database.begin(write=True) as transaction:
        transaction.drop(database.open_db(b"meta", txn=transaction))
    with pytest.raises(Damaged):
        open_member(directory)


@pytest.mark.parametrize("file", ["data.mdb", "log.mdb"])
def test_a_lost_page_never_fences(tmp_path: Path, file: str) -> None:
    """A fenced node waits for a reboot, which does not help; a damaged one is repaired by the cluster."""
    original = tmp_path / "original"
    open_member(original).close()
    damaged = 0
    for page in range(2, min((original / file).stat().st_size // PAGESIZE, 16)):
        directory = shutil.copytree(original, tmp_path / str(page))
        with (directory / file).open("r+b") as database:
            database.seek(page * PAGESIZE)
            database.write(bytes(PAGESIZE))
        try:
            open_member(directory).close()
        except Damaged:
            damaged += 1
    assert damaged


def test_an_invalidated_transaction_is_damage(tmp_path: Path) -> None:
    with open_member(tmp_path / "data") as store, pytest.raises(Damaged), store.storage_errors:
        raise lmdb.BadTxnError("mdb_get: MDB_BAD_TXN")


def test_a_page_of_another_table_among_the_blocks_is_damage() -> None:
    """Its rows have valid checksums, but are no counts."""
    (record,), _ = encode_rows([b"key"], [(1, 2)])
    with pytest.raises(CorruptRecord, match="not a count"):
        Blocks.load("keys", None, [(b"key", record)], 1)
