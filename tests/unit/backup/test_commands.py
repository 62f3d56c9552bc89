"""The commands on a backup that the first release wrote.

Its snapshot has the user ann and app/a at revision 2. Then come the key held with lease 7, app/b, the
deletion of app/, and the key last at revision 6.
"""

import json
import math
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from clientctl.main import run
from clientctl.tools.backup.objects import FAILED, SNAPSHOT, Check, Entry, Mark, Segment
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import VERSIONS, SnapshotFile, write_snapshot
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.backup.times import format_time
from clientctl.tools.backup.undelete import recorded_deletions
from raftd.testing import Cluster

HASH_KV = 4111679765


@pytest.fixture
def clientctl(tmp_path, monkeypatch, capfd):
    """Runs a command line in a directory that has the backup as `b`, and returns its status and output."""
    shutil.copytree(Path(__file__).parents[2] / "releases" / "backup-1", tmp_path / "b")
    monkeypatch.chdir(tmp_path)
    return lambda line: (run(line.split()), "".join(capfd.readouterr()))


def segment_of(revision):
    (timeline,) = Repository(Directory(Path("b"))).timelines()
    return next(it for it in timeline.segments if it.after < revision <= it.revision)


def test_the_backup_of_the_first_release_is_restored(clientctl):
    status, said = clientctl("backup restore b out.db")
    assert (status, said[:35]) == (0, "out.db has revision 6 of timeline 1")
    assert "raftd --restore out.db --bump-revision auto\n" in said
    bump = re.search(r"etcdutl snapshot restore out.db --bump-revision (\d+) --mark-compacted", said)
    assert 10**9 <= int(bump[1]) < 10**14
    with SnapshotFile(Path("out.db")) as file:
        assert (file.hash_kv(0), file.leases(), list(dict(file.rows(b"authUsers")))) == (
            HASH_KV,
            {7: 500},
            [b"ann"],
        )
    assert sorted(it.name for it in Path().iterdir()) == ["b", "out.db"]
    assert clientctl("backup verify b") == (0, "revision 6 of timeline 1 matches the cluster's HashKV\n")


def test_a_time_selects_the_last_write_seen_by_then(clientctl):
    seen_ms = Repository(Directory(Path("b"))).get_record(segment_of(5), Segment).batches[0].seen_ms
    assert "has revision 4 " in clientctl(f"backup restore b 1.db --to {format_time(seen_ms - 1)}")[1]
    assert "has revision 5 " in clientctl(f"backup restore b 2.db --to {format_time(seen_ms)}")[1]
    assert "the backup has no record between" in clientctl("backup restore b 3.db --to 2024-01-01T00:00Z")[1]


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(path.read_bytes()[:-1])])
def test_a_bad_object_is_named_and_what_precedes_it_is_restored(clientctl, harm):
    name, to = segment_of(5).name, format_time(segment_of(5).end_ms)
    harm(Path("b", name))
    status, said = clientctl("backup verify b")
    assert (status, name in said) == (1, True)
    for moment in ("", "--rev 5", f"--to {to}"):
        status, said = clientctl(f"backup restore b out.db {moment}")
        assert (status, name in said, "--rev 4 restores everything before" in said) == (3, True, True)
    assert [it.name for it in Path().iterdir()] == ["b"]
    assert clientctl("backup restore b out.db --rev 4")[0] == 0


@pytest.mark.parametrize("revision", [5, 6])
def test_missing_newest_objects_are_noticed_by_the_mark(clientctl, revision):
    repository = Repository(Directory(Path("b")))
    (timeline,) = repository.timelines()
    repository.put_mark(Mark(timeline.id, 0, 1, 6, "0", is_live=False))
    for entry in timeline.entries:
        if entry.revision >= revision:
            repository.storage.delete(entry.name)
    for line, status in (("backup restore b out.db", 3), ("backup verify b", 1)):
        found, said = clientctl(line)
        assert (found, f"are missing; --rev {revision - 1} restores" in said) == (status, True)
    assert "gap" in clientctl("backup list b")[1]


def fail_verification(snapshot, revision, hash_kv):
    entry = Entry(
        snapshot.timeline, FAILED, snapshot.end_ms, snapshot.end_ms + 10**6, snapshot.revision, revision
    )
    Repository(Directory(Path("b"))).put_record(entry, Check(1, hash_kv, 0, snapshot.name))


def test_a_state_that_failed_its_verification_must_be_asked_for(clientctl):
    (timeline,) = Repository(Directory(Path("b"))).timelines()
    fail_verification(timeline.snapshots[0], 6, HASH_KV + 1)
    status, said = clientctl("backup restore b out.db")
    assert (status, "revision 6 failed verification" in said, "--rev 6 restores" in said) == (
        3,
        True,
        True,
    )
    status, said = clientctl("backup restore b out.db --rev 6")
    assert (status, "failed verification" in said) == (0, True)
    assert "failed" not in clientctl("backup restore b earlier.db --rev 4")[1]
    next(Path("b").glob("*/*.failed")).write_bytes(b"damaged")
    assert [clientctl(f"backup restore b again.db {it}")[0] for it in ("", "--rev 6")] == [3, 0]


def test_a_snapshot_that_failed_its_verification_is_bypassed(clientctl):
    repository, last = Repository(Directory(Path("b"))), segment_of(6)
    clientctl("backup restore b 6.db")
    with SnapshotFile(Path("6.db")) as file:
        buckets = {name: list(file.rows(name)) for name in file.buckets()}
    write_snapshot(Path("wrong.db"), buckets | {VERSIONS: buckets[VERSIONS][1:]})
    entry = replace(last, kind=SNAPSHOT, after=6, begin_ms=last.end_ms)
    fail_verification(repository.put_file(entry, Path("wrong.db")), 6, HASH_KV)
    assert clientctl("backup restore b out.db")[0] == 0
    with SnapshotFile(Path("out.db")) as file:
        assert file.hash_kv(0) == HASH_KV


def test_a_time_excludes_writes_that_a_clock_which_went_back_dated_before_it(clientctl):
    repository, last = Repository(Directory(Path("b"))), segment_of(6)
    to = format_time(repository.get_record(segment_of(5), Segment).batches[0].seen_ms - 1)
    earlier = replace(last, begin_ms=last.begin_ms - 3600_000, end_ms=last.end_ms - 3600_000)
    Path("b", last.name).rename(Path("b", earlier.name))
    for entry in repository.timelines()[0].segments:
        if entry.after == 6:
            repository.storage.delete(entry.name)
    said = clientctl(f"backup restore b out.db --to {to}")[1]
    assert ("has revision 4 " in said, "clock went back before revision 6" in said) == (True, True)


def test_a_guessed_ttl_is_warned_of(clientctl):
    repository = Repository(Directory(Path("b")))
    for entry in repository.timelines()[0].segments:
        segment = repository.get_record(entry, Segment)
        segment.leases = {}
        repository.storage.delete(entry.name)
        repository.put_record(entry, segment)
    assert "has no TTL for lease 0000000000000007" in clientctl("backup restore b out.db")[1]


def test_the_list_shows_a_gap(clientctl):
    Path("b", segment_of(5).name).unlink()
    spans = json.loads(clientctl("backup list b -w json")[1])
    assert [(it["first_revision"], it["last_revision"], it["snapshots"]) for it in spans] == [
        (2, 4, 1),
        (5, 6, 0),
    ]
    assert "gap" in clientctl("backup list b")[1]


def test_a_folder_comes_back_into_a_cluster_without_that_history(clientctl):
    with Cluster() as cluster:
        client, undelete = (
            cluster.client(),
            f"--endpoints {cluster.endpoint} undelete --prefix app/ --from b --yes",
        )
        client.put("app/b", "newer")
        status, printed = clientctl(undelete)
        assert (status, "put app/a\n" in printed, "UTC: deleted" in printed) == (0, True, True)
        assert printed.endswith("restored 1 key to its state at revision 4\n")
        assert [it.value for it in client.get("app/", prefix=True).kvs] == [b"1", b"newer"]
        assert clientctl(f"{undelete} --rev 2 --exactly")[0] == 0
        assert [it.key for it in client.get("app/", prefix=True).kvs] == [b"app/a"]


def test_a_deletion_in_a_short_gap_is_undone_and_a_time_in_it_is_warned_of(clientctl):
    repository, lost, last = Repository(Directory(Path("b"))), segment_of(5), segment_of(6)
    clientctl("backup restore b 6.db")
    for entry in repository.timelines()[0].entries:
        if entry.revision > 4:
            repository.storage.delete(entry.name)
    repository.put_file(replace(last, kind=SNAPSHOT, after=6, begin_ms=last.end_ms), Path("6.db"))
    to = f"--to {format_time(lost.end_ms)}"
    assert "the backup has no record between" in clientctl(f"backup restore b out.db {to}")[1]
    with Cluster() as cluster:
        undelete = f"--endpoints {cluster.endpoint} undelete --prefix app/ --from b --yes"
        status, printed = clientctl(undelete)
        assert (status, "whose deletion it did not record" in printed) == (0, True)
        assert printed.endswith("restored 2 keys to their state at revision 4\n")
        assert "the backup has no record between" in clientctl(f"{undelete} {to}")[1]


def test_the_search_for_a_deletion_passes_a_damaged_segment_that_has_a_duplicate(clientctl):
    repository, entry = Repository(Directory(Path("b"))), segment_of(5)
    duplicate = repository.put_record(
        replace(entry, end_ms=entry.end_ms + 1), repository.get_record(entry, Segment)
    )
    Path("b", duplicate.name).write_bytes(b"damaged")
    history = [(repository.timelines()[0], math.inf)]
    assert recorded_deletions(repository, history, (b"app/a", b""), with_leased=False).log.newest == 5


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("backup restore nowhere new.db", 3, "there is no backup at this URL"),
        ("backup list nowhere", 3, "there is no backup at this URL"),
        ("backup list ftp://b", 3, "give a directory or s3://"),
        ("backup restore b /dev/null", 2, "already exists, and a restore never overwrites"),
        ("backup restore b -", 2, "cannot be written to standard output"),
        ("backup restore b no/out.db", 2, "no is not a directory"),
        ("backup restore b out.db --rev 1", 3, "no snapshot at or before revision 1"),
        ("backup restore b out.db --rev 3 --to 2024-01-01T00:00Z", 2, "are mutually exclusive"),
        ("backup restore b out.db --to 2020-01-01T00:00Z", 3, "does not reach back to 2020-01-01T"),
        ("backup restore b out.db --timeline 2", 3, "there is no timeline 2"),
        ("backup run ftp://b --snapshot-interval 1d", 3, "give a directory or s3://"),
        *(
            (f"backup run {url}", 3, "give a directory or s3://")
            for url in ("s3:/b/c", "s3:b", "S3://b", "s3//b", "ann@vault:/srv", "vault:b", r"\\vault\share")
        ),
        ("backup run ~/b", 3, "give the directory's full path"),
        ("backup run b --interval 0s", 2, "not a positive duration"),
        ("backup run b --keep forever", 2, "not a duration"),
        ("backup run b --listen-metrics-url 6381", 2, "not a URL"),
        ("undelete key --to 2024-01-01T00:00Z", 2, "need --from"),
    ],
)
def test_a_bad_argument_gets_a_one_line_error(clientctl, line, status, text):
    found, said = clientctl(line)
    assert (found, said.count("\n"), text in said) == (status, 1, True), said
