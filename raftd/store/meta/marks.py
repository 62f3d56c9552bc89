"""Files in the data directory that outlast its databases. Every call blocks."""

from pathlib import Path
from typing import Final

from raftd.store.errors import StoreRefused
from raftd.store.files.directory import refused_on_error, sync_directory

FORMER_MEMBER_FILE: Final = "FORMER-MEMBER"
"""This file exists once a node has deleted a member's data in order to join its cluster again."""
SPLIT_OFF_FILE: Final = "SPLIT-OFF"
"""This file exists once a member has raised `SplitOff`. It would otherwise serve again after each restart,
until the others reach it."""


class SplitOff(StoreRefused):
    """This member has served apart from the rest of its cluster."""

    def __init__(self) -> None:
        super().__init__(
            "this member has served apart from the rest of its cluster, as after a return to an older copy "
            "of its disk. It may have writes that the others lack, so nothing is deleted: move its data "
            "directory aside, and start it empty"
        )


def mark(directory: Path, name: str) -> None:
    """Create one of these files durably. Raises StoreRefused."""
    with refused_on_error(directory):
        (directory / name).touch(mode=0o600)
        sync_directory(directory)


def check_not_split_off(directory: Path) -> None:
    """Raises SplitOff."""
    if (directory / SPLIT_OFF_FILE).exists():
        raise SplitOff


def is_former_member(directory: Path) -> bool:
    return (directory / FORMER_MEMBER_FILE).exists()
