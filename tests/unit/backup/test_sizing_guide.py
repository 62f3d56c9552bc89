"""The guide's "Size the volume" has the figures that the uploader's own rules give for its load."""

import math
import re

from clientctl.tools.backup import config, volume
from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import DAY_S, Policy
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, VERIFIED, Entry, TimelineId
from clientctl.tools.backup.retention import expired
from clientctl.tools.backup.size_limit import Record, Usage, plan_deletions, size_on_disk
from clientctl.tools.backup.storage.directory import Directory
from tests.support.programs import TESTS

GUIDE = " ".join((TESTS.parent / "docs/guides/backup.md").read_text().split())
ID, GB, POLICY = TimelineId(1, 1), 10**9, Policy()
BYTES_PER_S, COMPRESSION, HISTORY_S = 10_000, 2, DAY_S
EXT4_BYTES_PER_INODE = 16 << 10
SNAPSHOT_S = round(POLICY.snapshot_interval_s)
FILE_S = POLICY.interval_s * config.SEGMENT_SHARE


def period(number):
    """Return a verified snapshot, and one segment that stands for all changes until the next."""
    at, until = (SNAPSHOT_S * 1000 * it for it in (number, number + 1))
    snapshot_bytes, changes_bytes = (BYTES_PER_S * it // COMPRESSION for it in (HISTORY_S, SNAPSHOT_S))
    return [
        Entry(ID, SNAPSHOT, at, at, at, at, size_bytes=snapshot_bytes),
        Entry(ID, VERIFIED, at, at, at, at),
        Entry(ID, SEGMENT, at, until - 1, at, until - 1, size_bytes=changes_bytes),
    ]


def each_retained():
    """Yield what the retention keeps just before each snapshot of the tenth week."""
    per_week, entries = 7 * DAY_S // SNAPSHOT_S, set()
    for number in range(1, 10 * per_week):
        entries.update(period(number))
        if number >= 9 * per_week:
            timeline = Timeline(ID, entries)
            entries -= set(expired(timeline, Policy(interval_s=SNAPSHOT_S), timeline.last_ms))
            yield Timeline(ID, entries)


def record_on_ext4(free_bytes):
    usage = Usage(free_bytes, free_bytes, EXT4_BYTES_PER_INODE)
    return plan_deletions(usage, Record(), [], ID, POLICY, 0).record


def figure(pattern):
    return float(re.search(pattern.replace("#", r"([\d.]+)"), GUIDE)[1])


def test_a_small_file_counts_as_the_guide_says():
    assert figure("at least # KiB for each") * 1024 == record_on_ext4(GB).file_bytes_min
    assert figure("KiB for each # s") == FILE_S


def test_the_table_and_its_answer(tmp_path, monkeypatch):
    fullest = max(each_retained(), key=lambda timeline: size_on_disk(timeline.entries))
    snapshots = [*fullest.snapshots, fullest.snapshots[-1]]  # none expires until the next one is verified
    file = Entry(ID, SEGMENT, 0, 0, 0, 0, size_bytes=round(BYTES_PER_S * FILE_S / COMPRESSION))
    files = len(fullest.segments) * SNAPSHOT_S / FILE_S
    monkeypatch.setattr(volume, "shares_volume", lambda _: True)
    monkeypatch.setattr(volume.Volume, "_unpacked_size", lambda _, entry: entry.size_bytes * COMPRESSION)
    rows = {
        "the snapshots": size_on_disk(snapshots),
        "the changes": files * size_on_disk([file], record_on_ext4(GB).file_bytes_min),
        "a verification and a restore": volume.Volume(Directory(tmp_path)).work_bytes(fullest),
        "the machine's other work": config.RESERVE_BYTES_MAX,
    }
    for row, size_bytes in rows.items():
        assert figure(rf"\| {row} \|[^|]*\| # GB") == round(size_bytes / GB, 1), row
    assert figure(r"\| up to #, compressed") == len(snapshots)
    sizes = list(rows.values())
    limit_gb = math.ceil(sum(sizes[:2]) / GB)
    assert figure("with a limit of # GB") == limit_gb
    assert figure("or # GB with a limit") == math.ceil(limit_gb + sum(sizes[2:]) / GB)
    assert record_on_ext4(round(figure("needs a volume of # GB") * GB)).default_limit_bytes == limit_gb * GB
