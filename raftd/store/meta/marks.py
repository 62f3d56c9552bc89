"""Files in the data directory that outlast its databases. Every call blocks."""

from pathlib import Path
from typing import Final

from raftd.store.files.directory import refused_on_error, sync_directory

FORMER_MEMBER_FILE: Final = "FORMER-MEMBER"
"""This file exists once a node has deleted a member's data in order to join its cluster again."""


def mark_former_member(directory: Path) -> None:
    """Record that the directory has belonged to a cluster. Raises StoreRefused."""
    with refused_on_error(directory):
        (directory / FORMER_MEMBER_FILE).touch(mode=0o600)
        sync_directory(directory)


def is_former_member(directory: Path) -> bool:
    return (directory / FORMER_MEMBER_FILE).exists()
