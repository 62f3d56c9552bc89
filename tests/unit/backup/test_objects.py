"""Objects on their way to and from a storage, and what their names say about a timeline."""

import gzip
import hashlib
import io
import os
from dataclasses import replace
from unittest.mock import patch

import pytest

from clientctl.tools.backup.catalog import Timeline, timelines_of
from clientctl.tools.backup.errors import Damaged, StorageError
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, Entry, Mark, TimelineId
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.snapshot_file import SnapshotFile, write_snapshot
from tests.unit.backup.model import Memory

OWN = TimelineId(1, 1)
ENTRY = Entry(OWN, SNAPSHOT, 1, 1, 1, 1)


def timeline(*objects):
    """A number is a snapshot, and a pair the revisions before and at the end of a segment."""
    return Timeline(
        OWN,
        [
            Entry(OWN, SNAPSHOT, at, at, it, it, size_bytes=10)
            if isinstance(it, int)
            else Entry(OWN, SEGMENT, at, at, *it, size_bytes=1)
            for at, it in enumerate(objects)
        ],
    )


@pytest.mark.parametrize(
    ("objects", "spans"),
    [
        ([2, (2, 4), 4, (4, 5)], [(2, 5, 2, 22)]),
        ([2, (3, 4)], [(2, 2, 1, 10)]),
        ([2, (2, 3), (4, 5), 5], [(2, 3, 1, 11), (5, 5, 1, 10)]),
        ([(1, 5), (2, 6), 3], [(3, 6, 1, 11)]),
    ],
)
def test_the_spans_say_what_can_be_restored(objects, spans):
    found = timeline(*objects)
    assert [
        (it.first.revision, it.last.revision, it.snapshots, it.size_bytes) for it in found.spans()
    ] == spans
    wanted = [revision for first, last, *_ in spans for revision in range(first, last + 1)]
    assert list(filter(found.has, range(9))) == wanted


def test_a_chain_has_no_object_that_it_does_not_need():
    found = timeline(2, (2, 3), (2, 4), (4, 4), (4, 5), 5, (5, 6))
    for moment, base, segments in [
        ((4,), 2, [(2, 4)]),
        ((5, 4), 2, [(2, 4), (4, 5)]),
        ((5, 5), 5, []),
        ((6,), 5, [(5, 6)]),
    ]:
        snapshot, chain = found.chain(*moment)
        assert (snapshot.revision, [(it.after, it.revision) for it in chain]) == (base, segments)


def test_any_mark_speaks_for_its_timeline():
    marks = [Mark(OWN, 0, 1, 0, "0", is_live=False), Mark(OWN, 7, 2, 0, "1")]
    marks += [Mark(TimelineId(number, 1), 7, number + 1, 0, "2", is_live=False) for number in (2, 3)]
    own, last = timelines_of([], marks)
    assert (own.origin, own.recency, own.is_live, last.id.number) == (7, (2, 0), True, 3)


def test_an_upload_is_read_back(tmp_path):
    storage = Memory()
    storage.write = lambda name, content: Memory.write(storage, name, io.BytesIO(content.read(10)))
    (tmp_path / "file").write_bytes(b"content")
    with pytest.raises(StorageError, match="an upload failed"):
        Repository(storage).put_file(ENTRY, tmp_path / "file")
    assert storage.objects == {}


def test_a_file_returns_whole_and_each_step_can_be_aborted(tmp_path):
    steps, content, path = [], os.urandom(100), tmp_path / "file"
    repository = Repository(Memory(), lambda *step: steps.append(step))
    path.write_bytes(content)
    entry = repository.put_file(ENTRY, path, deletes=True)
    assert not path.exists()
    repository.get_file(entry, path)
    assert (path.read_bytes(), [step[1:] for step in steps]) == (
        content,
        [(100, 100), (entry.size_bytes,) * 2],
    )


@pytest.mark.parametrize(
    ("packed", "text"),
    [(gzip.compress(b"content", mtime=0)[:-4], "truncated"), (b"not gzip", "incorrect header")],
    ids=["short", "plain"],
)
def test_a_bad_file_with_the_right_checksum_is_refused(tmp_path, packed, text):
    repository, entry = Repository(Memory()), replace(ENTRY, digest=hashlib.sha256(packed).hexdigest()[:32])
    repository.storage.objects[entry.name] = packed
    with pytest.raises(Damaged, match=text):
        repository.get_file(entry, tmp_path / "file")


def test_the_versions_of_a_temporary_snapshot_are_freed_only_once_they_are_read(tmp_path):
    rows, path = [(bytes([number]), os.urandom(3000)) for number in range(200)], tmp_path / "file"
    write_snapshot(path, {b"key": rows, b"meta": [(b"kept", b"value")]})
    content = path.read_bytes()
    assert content[-32:] == hashlib.sha256(content[:-32]).digest()
    with patch("clientctl.tools.backup.snapshot_file.CHUNK_BYTES", 50_000), SnapshotFile(path) as file:
        assert (list(file.take_versions()), list(file.rows(b"meta"))) == (rows, [(b"kept", b"value")])
