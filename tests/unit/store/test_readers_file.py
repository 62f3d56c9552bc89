"""LMDB's reader table, on the file systems that treat a full disk in their own way."""

import subprocess

import pytest

from raftd.store.files.environment import Environment
from tests.support.needs import PATH
from tests.support.volumes import mounted

pytestmark = pytest.mark.processes


def open_database(directory):
    Environment(directory, "data.mdb", (), 1 << 30).close()


@pytest.mark.needs("root", "mount", "mkfs.xfs")
def test_a_database_opens_on_a_full_xfs(tmp_path):
    with mounted(tmp_path, "xfs", 400) as volume:
        open_database(volume.path)
        volume.leave("blocks")
        open_database(volume.path)


@pytest.mark.needs("root", "mount", "mkfs.btrfs", "lsattr")
@pytest.mark.parametrize("content", [b"", bytes(8192)], ids=["new", "of an earlier release"])
def test_btrfs_writes_the_readers_file_in_place(tmp_path, content):
    """Otherwise the first read on a full disk ends the process with SIGBUS."""
    with mounted(tmp_path, "btrfs", 300) as volume:
        (readers := volume.path / "data.mdb-lock").write_bytes(content)
        open_database(volume.path)
        assert b"C" in subprocess.check_output(["lsattr", readers], env={"PATH": PATH}).split()[0]
