"""The backups that earlier releases wrote of a cluster with users, a lease and a compaction."""

import hashlib
from pathlib import Path

import pytest

from clientctl.client import Client
from clientctl.tools.backup.lineage import current_header
from clientctl.tools.backup.objects import TimelineId
from clientctl.tools.backup.snapshot_file import SnapshotFile
from clientctl.tools.backup.volume import Volume
from tests.support.archives import unpack
from tests.support.backup.uploading import cluster_from, keys_in, problems, write
from tests.support.waiting import BOUND_S

RELEASES = Path(__file__).parents[2] / "releases"
DIGESTS = {193: (61, "5b2fe47bf7897443"), None: (63, "b76e75ca0e857580")}
"""By revision, the number of keys and their digest, as the cluster gave them."""


@pytest.fixture(autouse=True)
def unpacked(tmp_path, release):
    unpack(RELEASES / f"{release}-backup.tar.xz", tmp_path)


@pytest.mark.parametrize(
    "release",
    [
        "7c876be1",
        "c13b7514",
        "ec6bc2ec",
        "bd962956",
        "129ee3a3",
        "bc946fcd",
        "815443fa",
        "d6846621",
        "4172837c",
        "c6501ba4",
        "3ceb9a83",
        "6f72f750",
        "43c3d62c",
    ],
)
@pytest.mark.parametrize("revision", DIGESTS)
def test_the_backup_of_a_release_is_restored(backup, revision):
    path, restored = backup.restore(revision)
    keys = keys_in(path)
    text = "".join(
        repr((it.key, it.value, it.create_revision, it.mod_revision, it.version, it.lease)) for it in keys
    )
    assert (len(keys), hashlib.sha256(text.encode()).hexdigest()[:16]) == DIGESTS[revision]
    with SnapshotFile(path) as file:
        assert list(file.leases()) == [777]
        assert revision or list(dict(file.rows(b"authUsers"))) == [b"ann", b"root"]
    assert (problems(backup), restored.guessed_ttls) == ([], {})


@pytest.mark.parametrize(
    "release",
    [
        "c13b7514",
        "bd962956",
        "129ee3a3",
        "bc946fcd",
        "815443fa",
        "d6846621",
        "4172837c",
        "c6501ba4",
        "3ceb9a83",
        "6f72f750",
        "43c3d62c",
    ],
)
async def test_the_uploader_of_a_restored_cluster_recognizes_the_backup(backup):
    (old,) = backup.repository.timelines()
    backup.time_ms = old.last_ms
    with cluster_from(backup.restore()[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            async with backup.running(client):
                await write(client, 1)
            await backup.assert_is_current(client)
    assert [timeline.origin for timeline in backup.repository.timelines()] == [old.id.cluster_id] * 2


@pytest.mark.parametrize(("release", "limit"), [("4172837c", 36_963_571_712), ("c6501ba4", 38_560_251_904)])
def test_the_backups_default_size_limit_is_kept(backup, limit):
    assert Volume(backup.storage).read_record() == (limit, 16_126, 0)


@pytest.mark.parametrize("release", ["7c876be1"])
async def test_an_uploader_continues_the_backup(backup):
    """The original cluster has fixed ports, so a copy stands in for it, and gives the folder its id."""
    (old,) = backup.repository.timelines()
    backup.time_ms = old.last_ms
    with cluster_from(backup.restore()[0]) as cluster:
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            identity = TimelineId(1, (await current_header(client)).cluster_id)
            (backup.path / old.id.folder).rename(backup.path / identity.folder)
            async with backup.running(client):
                await write(client, 1)
            await backup.assert_is_current(client)
    (timeline,) = backup.repository.timelines()
    assert (len(timeline.spans()), len(timeline.snapshots)) == (1, len(old.snapshots))
