"""The check of free space before a restore asks for what the restore takes, on a volume of its own."""

import shutil
from random import Random

import pytest

from clientctl.tools.backup.snapshot_file import LEASES, VERSIONS, lease_rows, rows_of, write_snapshot
from raftd.backup import external_sort
from raftd.backup.__main__ import main as fill_directory
from raftd.backup.snapshot_reader import needed_bytes
from raftd.kv.mvcc.store import ANCHOR_INTERVAL
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.shared.bolt import restore_space, scratch_map
from raftd.shared.pb.kv_pb2 import Event
from raftd.store import DiskFull, Store
from tests.support.volumes import mounted

EMPTY_STORE_BYTES = 1 << 19


def scattered(size_bytes):
    return lambda number: Random(number).randbytes(8).hex().encode().ljust(size_bytes, b"x")


SHAPES = {
    "leased": {"key_of": scattered(200), "lease": 1},
    "ascending": {"key_of": lambda number: b"%0100d" % number},
    "descending": {"key_of": lambda number: b"%0100d" % (10**9 - number)},
    "tiny": {"key_of": scattered(16), "count": 60_000},
    "one-chunk": {"key_of": scattered(480), "lease": 1},
    "long": {"key_of": scattered(1100), "count": 10_000},
    "long-prefix": {"key_of": lambda number: b"%01100d" % number},
    "zeros": {"key_of": lambda number: number.to_bytes(200)},
    "long-zeros": {"key_of": lambda number: number.to_bytes(5000, "little"), "count": 1000, "lease": 1},
    "leased-zeros": {"key_of": lambda number: number.to_bytes(240), "lease": 1},
    "updated-zeros": {"key_of": lambda number: number.to_bytes(240), "count": 2000, "versions": 17},
    "updated": {"key_of": scattered(200), "count": 2000, "versions": 17, "lease": 1},
    "deleted": {"key_of": scattered(200), "is_deleted": True},
    **{f"values-{n}": {"key_of": scattered(16), "value_bytes": n, "count": 4000} for n in (1400, 2000, 5000)},
}


def events(key_of, count=20_000, value_bytes=8, lease=0, versions=1, is_deleted=False):
    for step in range(count * (versions + is_deleted)):
        version, number = divmod(step, count)
        pair = {"key": key_of(number), "value": bytes(value_bytes), "lease": lease, "version": version + 1}
        pair |= {"create_revision": 2 + number, "mod_revision": 2 + step}
        yield Event(type=Event.PUT if version < versions else Event.DELETE, kv=pair)


@pytest.mark.needs("root", "mount")
@pytest.mark.sample("leased")
@pytest.mark.parametrize("shape", SHAPES)
def test_the_check_asks_for_what_a_restore_takes(tmp_path, monkeypatch, shape):
    def measured_flush(store, index, flush=Store.flush):
        flush(store, index)
        used.append(shutil.disk_usage(volume.path).used)

    monkeypatch.setattr(scratch_map, "CACHE_KIB", 64)  # as for a snapshot that is much larger
    monkeypatch.setattr(external_sort, "RUN_BYTES", 1 << 16)
    monkeypatch.setattr(Store, "flush", measured_flush)
    file, used = tmp_path / "snapshot", []
    write_snapshot(file, {VERSIONS: rows_of(events(**SHAPES[shape])), LEASES: lease_rows({1: 60})})
    with mounted(tmp_path, "tmpfs", 256) as volume:
        fill_directory(file, volume.path / "data")
        assert max(used) - EMPTY_STORE_BYTES < needed_bytes(file) < 1.6 * max(used)
        assert needed_bytes(file) < restore_space.GROWTH_MAX * file.stat().st_size
        volume.leave("blocks", max(used) // 4096)
        with pytest.raises(DiskFull, match=r"second: .* needs \d+ MiB more"):
            fill_directory(file, volume.path / "second")


def test_the_estimate_knows_the_layout_of_the_tables():
    assert (restore_space.ANCHOR_INTERVAL, restore_space.CHUNK_BYTES) == (ANCHOR_INTERVAL, CHUNK_BYTES)
