"""The memory for handling a whole database does not grow with it."""

import subprocess
import tracemalloc

import pytest

from clientctl.main import run
from clientctl.tools.backup.snapshot_file import SnapshotFile, rows_of, write_snapshot
from raftd.backup import external_sort, snapshot_reader
from raftd.backup.__main__ import main as restore
from raftd.kv.mvcc.revision_set import RevisionSet
from raftd.kv.schema.version_rows import revision_key_of
from raftd.shared.bolt.scratch_map import scratch_map
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.store import Store


def save(path, count):
    pairs = (KeyValue(key=b"%0400d" % -n, mod_revision=n + 2, version=8) for n in range(count))
    write_snapshot(path, {b"key": rows_of(Event(kv=pair) for pair in pairs)})


def peak_bytes(work, *arguments):
    tracemalloc.start()
    try:
        work(*arguments)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def convert(path):
    for _ in snapshot_reader.restored_rows(path, b"digest"):
        pass


def verify(path):
    with SnapshotFile(path) as file:
        file.hash_kv(10**9)


@pytest.mark.parametrize("work", [convert, verify])
def test_the_keys_of_a_snapshot_are_not_kept_in_memory(tmp_path, monkeypatch, work):
    monkeypatch.setattr(snapshot_reader, "BATCH_ROWS", 20)
    monkeypatch.setattr(external_sort, "RUN_BYTES", 100_000)
    monkeypatch.setattr(external_sort, "BLOCKS_PER_RUN", 16)
    save(tmp_path / "snapshot", 2000)
    save(tmp_path / "small", 1)
    buffers = peak_bytes(work, tmp_path / "small")  # since Python 3.14, each open file takes 128 KiB
    assert peak_bytes(work, tmp_path / "snapshot") - buffers < 2000 * 400 / 2


def test_a_restore_commits_as_it_goes(tmp_path, monkeypatch):
    def flush(store, *arguments, flush=Store.flush):
        flush(store, *arguments)
        counts.add(store.row_count("revisions"))

    counts = set()
    monkeypatch.setattr(Store, "flush", flush)
    monkeypatch.setattr(snapshot_reader, "BATCH_ROWS", 20)
    save(tmp_path / "snapshot", 50)
    restore(tmp_path / "snapshot", tmp_path / "data")
    assert counts == {0, 20, 40, 50}


def test_a_map_beyond_its_cache_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.shared.bolt.scratch_map.CACHE_KIB", 16)
    keys = [b"%d" % number for number in range(2000)]
    with scratch_map(tmp_path) as rows:
        for key in keys:
            rows.put(key, 100 * key)
        assert list(rows.items()) == [(key, 100 * key) for key in sorted(keys)]
        assert not list(tmp_path.iterdir())


def test_a_set_of_revisions_is_compact():
    found, keys = RevisionSet(), [revision_key_of(main, sub) for main in range(5000) for sub in range(2)]
    assert peak_bytes(found.update, keys[::3]) < len(keys)
    assert [key for key in keys if key in found] == keys[::3]


def test_a_restore_that_is_killed_says_so(monkeypatch, capfd):
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: subprocess.CompletedProcess([], -9, "", ""))
    assert run(["snapshot", "restore", "file"])
    assert "killed by SIGKILL, probably because the machine ran out of memory" in capfd.readouterr().err
