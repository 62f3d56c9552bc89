"""Merges a stopped node's change buffer, so that earlier releases can open its data:
`python -m raftd.lifecycle.rollback DIRECTORY`. `clientctl deliver` runs this."""

import argparse
import os
import sys
from pathlib import Path

from raftd.kv import TABLES
from raftd.shared.presence import is_present
from raftd.store import DiskFull, Fenced, Store, StoreRefused
from raftd.store.bulk_load import merge_slice
from raftd.store.files.directory import DATA_FILE, refused_on_error


def main(directory: Path) -> None:
    """A process of root's first becomes the owner of the data. Raises StoreRefused, DiskFull or Fenced."""
    with refused_on_error(directory):
        if not is_present(directory / DATA_FILE):
            raise StoreRefused(f"{directory} has no {DATA_FILE}: give a node's data directory")
        if os.geteuid() == 0:
            owner = (directory / DATA_FILE).stat()
            os.setgid(owner.st_gid)
            os.setuid(owner.st_uid)
    with Store.open(directory, tables=TABLES) as store:
        while not store.change_buffer.is_empty:
            merge_slice(store)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m raftd.lifecycle.rollback")
    parser.add_argument("directory", type=Path)
    try:
        main(parser.parse_args().directory)
    except (StoreRefused, DiskFull, Fenced) as refused:
        sys.exit(str(refused))
