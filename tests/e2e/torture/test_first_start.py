"""A first start that a power loss cuts off, at any write or sync, simply begins again."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raftd.store.files.directory import DATA_FILE, FIRST_START_FILE, LOG_FILE
from tests.e2e.torture.disk import Disk, Image, lay_out
from tests.e2e.torture.hardware import Hardware, build_library
from tests.e2e.torture.trace import Kind
from tests.support.kv.directories import ROOT, open_store

LOSSES_PER_CALL = 4
LOSSES_PER_DIRECTORY_SYNC = 100
"""Any subset of the changes of names may survive."""
START = """
import sys
from pathlib import Path
from raftd.store import Member, form_cluster
from raftd.store.files.directory import SNAPSHOT_PART_FILE
from raftd.store.snapshot import copy_tables, crc_of_file, stage_snapshot
from tests.support.kv.directories import TABLES, TOKEN, open_member, open_store

directory, role = sys.argv[1:]
with open_store(Path(directory)) as store:
    store.claim("n1", TOKEN)
    ids = [store.identity.member_id, *([] if role == "lone node" else [2, 3])]
    members = [Member(it, f"n{at}", (f"http://127.0.0.1:{at}",), ()) for at, it in enumerate(ids, 1)]
    if role == "new member":
        store.join(form_cluster(TOKEN, members), ids[0])
        part = store.files / SNAPSHOT_PART_FILE
        with open_member(Path(directory).with_name("leader")) as leader, part.open("wb") as file:
            index = copy_tables(leader.data, file.fileno())
        stage_snapshot(store.files, TABLES, ids[0], index, 1, crc_of_file(part))
    else:
        store.bootstrap(form_cluster(TOKEN, members))
open_store(Path(directory)).close()
"""
BEFORE = {"empty": {}, "cut off before": {FIRST_START_FILE: b"", LOG_FILE: bytes(8192)}}


def power_losses(hardware: Hardware, before: Image) -> Iterator[tuple[str, Image]]:
    disk, random, seen = Disk(before), Random(1), set()
    for at, record in enumerate(hardware.take_trace()):
        is_directory_sync = record.kind is Kind.SYNC and not record.name
        for _ in range(LOSSES_PER_DIRECTORY_SYNC if is_directory_sync else LOSSES_PER_CALL):
            image = disk.after_power_loss(random)
            if (digest := hash(frozenset(image.items()))) not in seen:
                seen.add(digest)
                yield f"call {at}, {record.kind.name} {record.name}", image
        disk.follow(record)
    assert disk.cached()[DATA_FILE] == (hardware.directory / DATA_FILE).read_bytes(), "the trace has a gap"


@pytest.mark.needs("gcc")
@pytest.mark.sample(first=1)
@pytest.mark.parametrize("role", ["new member", "lone node", "initial member"])
@pytest.mark.parametrize("before", ["cut off before", "empty"])
def test_a_first_start_survives_a_power_loss_at_each_call(tmp_path: Path, before: str, role: str) -> None:
    hardware = Hardware(build_library(tmp_path), tmp_path / "node")
    lay_out(BEFORE[before], hardware.directory)
    command = [*hardware.prefix, sys.executable, "-c", START, hardware.directory, role]
    subprocess.run(command, cwd=ROOT, check=True)
    outcomes = set()
    for where, image in power_losses(hardware, BEFORE[before]):
        lay_out(image, tmp_path / "opened")
        try:
            with open_store(tmp_path / "opened") as store:
                outcomes.add(store.identity.name)
                if store.has_log:
                    store.recover()
        except Exception as error:
            pytest.fail(f"power loss in {where}: {error!r}")
    assert outcomes == {None, "n1"}
