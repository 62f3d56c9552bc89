"""Snapshot files of a state machine."""

from raftd.backup.snapshot_writer import write_snapshot


def saved(replica, path):
    with path.open("w+b") as file:
        size_bytes = write_snapshot(replica.transaction, file)
    assert path.stat().st_size == size_bytes
