"""bbolt files: what is written can be read back, and bad files are refused with a reason."""

import random
from contextlib import suppress

import pytest

from raftd.shared.bolt.layout import BRANCH, HEAD, LEAF_ELEMENT, PAGE_BYTES
from raftd.shared.bolt.reader import BoltFile, NotBolt
from raftd.shared.bolt.writer import write_bolt


def written(path, buckets):
    with path.open("w+b") as file:
        size = write_bolt(file, {name: sorted(rows.items()) for name, rows in buckets.items()})
    assert path.stat().st_size == size
    assert size % PAGE_BYTES == 0


@pytest.mark.parametrize("count", [0, 1, 2, 100, 5_000])
def test_what_is_written_is_read_again(tmp_path, count, monkeypatch):
    """Also keys and values larger than a page, and as many as need branches above branches."""
    monkeypatch.setattr("raftd.shared.bolt.writer.PENDING_LEAVES_MAX", 200)
    source = random.Random(count)
    rows = {
        source.randbytes(source.choice([1, 17, 600])): source.randbytes(source.choice([0, 30, 9_000]))
        for _ in range(count)
    }
    written(tmp_path / "db", {b"key": rows, b"empty": {}, b"meta": {b"a": b"b"}})
    with BoltFile(tmp_path / "db") as file:
        assert list(file.buckets()) == [b"empty", b"key", b"meta"]
        assert list(file.rows(b"key")) == sorted(rows.items())
        assert list(file.rows(b"empty")) == list(file.rows(b"none")) == []
        assert dict(file.rows(b"meta")) == {b"a": b"b"}


@pytest.mark.parametrize("content", [b"", b"x", b"\0" * 8192, b"SQLite format 3\0" * 1000])
def test_another_file_is_refused(tmp_path, content):
    (tmp_path / "db").write_bytes(content)
    with pytest.raises(NotBolt):
        BoltFile(tmp_path / "db")


def test_damage_is_noticed_or_harmless(tmp_path):
    """No error but NotBolt, whatever byte is changed, and however short the file is cut."""
    rows = {b"%04d" % number: b"v" * 50 for number in range(300)}
    written(tmp_path / "db", {b"key": rows})
    whole = (tmp_path / "db").read_bytes()
    source = random.Random(1)
    for _ in range(300):
        changed = bytearray(whole)
        if source.random() < 0.2:
            del changed[source.randrange(len(whole)) :]
        else:
            changed[source.randrange(len(whole))] ^= 1 << source.randrange(8)
        (tmp_path / "db").write_bytes(changed)
        with suppress(NotBolt), BoltFile(tmp_path / "db") as file:
            assert len(list(file.rows(b"key"))) <= 400


@pytest.mark.parametrize(
    ("layout", "offset", "field", "reason"),
    [(HEAD, 0, 2, "a page is truncated"), (LEAF_ELEMENT, HEAD.size, 3, "a row extends beyond its page")],
    ids=["number of rows", "length of a value"],
)
def test_a_leaf_yields_nothing_from_beyond_its_page(tmp_path, layout, offset, field, reason):
    value = b"v" * (PAGE_BYTES // 2)
    written(tmp_path / "db", {b"key": {b"k": value}})
    content = bytearray((tmp_path / "db").read_bytes())
    at = content.index(value) // PAGE_BYTES * PAGE_BYTES + offset
    fields = list(layout.unpack_from(content, at))
    fields[field] = PAGE_BYTES
    layout.pack_into(content, at, *fields)
    (tmp_path / "db").write_bytes(content)
    with pytest.raises(NotBolt, match=reason), BoltFile(tmp_path / "db") as file:
        next(file.rows(b"key"))


def test_no_branch_has_a_single_child(tmp_path, monkeypatch):
    """bbolt panics when it has to rebalance such a child."""
    monkeypatch.setattr("raftd.shared.bolt.writer.PENDING_LEAVES_MAX", 9)
    for count in range(2, 40):
        rows = {b"%01000d" % number: bytes(2000) for number in range(count)}
        written(tmp_path / "db", {b"key": rows})
        content = (tmp_path / "db").read_bytes()
        heads = [HEAD.unpack_from(content, offset) for offset in range(0, len(content), PAGE_BYTES)]
        assert min(children for _, kind, children, _ in heads if kind == BRANCH) > 1
        with BoltFile(tmp_path / "db") as file:
            assert dict(file.rows(b"key")) == rows
