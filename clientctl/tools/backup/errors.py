"""Backup errors. Each message is a single line for the operator."""

import errno


class BackupError(Exception):
    """The operation cannot be done with this backup."""


class StorageError(BackupError):
    """The directory or bucket has failed. A retry may succeed."""


class VolumeFull(StorageError):
    """The directory's volume has no space for an object."""


class Damaged(BackupError):
    """An object is missing, or does not hold what its name says."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"{name} {reason}")
        self.name = name


class Diverged(BackupError):
    """The cluster's history does not continue the timeline, or may not."""


class Replaced(Diverged):
    """The servers now report a different cluster id."""


class Overtaken(BackupError):
    """The cluster no longer has the changes that the timeline needs next."""


class Spliced(BackupError):
    """Another uploader has added changes to the timeline that are not part of this cluster's history."""


class Lost(BackupError):
    """The storage no longer has what the uploader has stored."""


class Mismatch(BackupError):
    """The HashKV of a replay differs from the cluster's."""


class OtherCluster(BackupError):
    """The URL holds the backup of an unrelated cluster."""


def is_lack_of_space(error: BaseException) -> bool:
    """True if an object or a temporary file did not fit."""
    return isinstance(error, VolumeFull) or (isinstance(error, OSError) and error.errno == errno.ENOSPC)
