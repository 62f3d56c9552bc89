"""A power loss leaves what was synced, and anything of the rest."""

from itertools import product
from random import Random

from tests.e2e.torture.disk import BLOCK_BYTES, SECTOR_BYTES, Disk
from tests.e2e.torture.trace import Kind, Record, parse

LOSSES = 500
OLD = b"o" * 2 * BLOCK_BYTES


def images(*records):
    disk, random = Disk({"f": OLD}), Random(1)
    for record in records:
        disk.follow(record)
    return [disk.after_power_loss(random) for _ in range(LOSSES)]


def left_at(offsets, *records):
    return {bytes(image["f"][at] for at in offsets) for image in images(*records)}


def write(offset, data):
    return Record(Kind.WRITE, "f", offset, data)


def test_any_sectors_of_a_write_may_last():
    found = left_at([0, SECTOR_BYTES, BLOCK_BYTES], write(0, b"n" * len(OLD)))
    assert found == set(map(bytes, product(b"on", repeat=3)))


def test_a_block_has_any_version_since_its_sync():
    records = write(0, b"1"), Record(Kind.SYNC, "f"), write(0, b"2"), write(0, b"3")
    assert left_at([0], *records) == {b"1", b"2", b"3"}


def test_a_synchronous_write_does_nothing_for_other_blocks():
    records = write(0, b"n"), write(BLOCK_BYTES, b"n"), Record(Kind.SYNC_LAST_WRITE, "f")
    assert left_at([0, BLOCK_BYTES], *records) == {b"on", b"nn"}


def test_a_file_may_grow_without_its_content():
    assert {image["f"] for image in images(write(len(OLD), b"n"))} == {OLD, OLD + b"\0", OLD + b"n"}


def test_names_last_once_the_directory_is_synced():
    records = Record(Kind.RENAME, "f", data=b"g"), Record(Kind.CREATE, "h"), Record(Kind.SYNC, "h")
    assert {"".join(image) for image in images(*records)} == {"f", "g", "fh", "gh"}
    assert {"".join(image) for image in images(*records, Record(Kind.SYNC))} == {"gh"}


def test_a_record_that_was_cut_short_ends_the_trace():
    record = write(7, b"data")
    for size in range(len(record.packed())):
        assert list(parse(record.packed() + record.packed()[:size])) == [record]
