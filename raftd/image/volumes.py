"""Finds the volume that was mounted for a node's data, at the paths that the etcd and Bitnami images use."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftd.options import NodeConfiguration
from raftd.shared.existence import file_exists
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.store.files.directory import DATA_FILE, FORMER_MEMBER_FILE, JOURNAL_FILE, LOG_FILE
from raftd.store.files.etcd_directory import ETCD_DIRECTORY

HOME: Final = Path("/var/lib/raftd")
"""The image's own volume, and its working directory."""

_BITNAMI_DATA: Final = Path("/bitnami/etcd/data")
_ETCD_WORKING_DIRECTORIES: Final = (Path("/"), Path("/var/lib/etcd"))
"""The working directories of etcd's image, which differ between its releases."""
_COMMON_DATA_DIRECTORIES: Final = (_BITNAMI_DATA, Path("/default.etcd"), Path("/etcd-data"))


def data_directory(node: NodeConfiguration, legacy: NodeConfiguration, warn: Callable[[str], None]) -> Path:
    """Choose the data directory. In order of preference, it is the one known place that has data, the one
    place of etcd's or Bitnami's image that is on a volume, or the configured directory. Raises
    ConfigurationError if several places qualify equally.

    `legacy` is the configuration as our earlier images saw it: they ignored Bitnami's configuration file, so
    they may have put the data elsewhere.
    """
    configured = node.directory.absolute()
    etcd_places = _etcd_places(node)
    legacy_places = (legacy.directory.absolute(), *_etcd_places(legacy))
    with_data = [
        directory
        for directory in dict.fromkeys((configured, *etcd_places, *legacy_places))
        if has_data(directory)
    ]
    mounted = [directory for directory in etcd_places if is_on_volume(directory)]
    candidates = with_data or mounted or [configured]
    if len(candidates) > 1:
        raise ConfigurationError(
            f"{' and '.join(map(str, candidates))} each {'have data' if with_data else 'lie on a volume'}: "
            "select the right one with --data-dir or RAFTD_DATA_DIR"
        )
    (chosen,) = candidates
    if chosen not in (configured, *etcd_places):  # only an earlier image can have put the data there
        warn(f"the data is in {chosen}, so that directory is used instead of {configured}")
    elif mounted and chosen not in mounted:
        warn(
            f"the data is in {chosen}, and may be lost with this container: stop the node, and move it to "
            f"the volume at {mounted[0]}"
        )
    if not with_data and not is_on_volume(chosen) and is_on_volume(_BITNAMI_DATA):
        # Bitnami's image ignores ETCD_DATA_DIR, so with that image, the same settings kept the data on the
        # volume.
        raise ConfigurationError(
            node.respelled(
                f"--data-dir is {chosen}, which is not on a volume, but {_BITNAMI_DATA} is: use that "
                "directory instead"
            )
        )
    return chosen


def _etcd_places(node: NodeConfiguration) -> list[Path]:
    """Return the directories in which etcd's or Bitnami's image would keep the data with these settings."""
    if node.is_default("data-dir") and node.directory.is_relative_to(HOME):
        # No directory is configured, so each image's default is possible.
        of_etcd = [directory / f"{node.name}.etcd" for directory in _ETCD_WORKING_DIRECTORIES]
        return list(dict.fromkeys((*of_etcd, *_COMMON_DATA_DIRECTORIES)))
    if not node.directory.is_absolute() and Path.cwd() == HOME:
        # A relative path leads elsewhere from the working directory of etcd's image.
        return [directory / node.directory for directory in _ETCD_WORKING_DIRECTORIES]
    return []


def has_data(directory: Path) -> bool:
    """True if raftd or etcd has used the directory, or may have."""
    names = (DATA_FILE, LOG_FILE, JOURNAL_FILE, FORMER_MEMBER_FILE, ETCD_DIRECTORY)
    try:
        return any(file_exists(directory / name) for name in names)
    except OSError:  # another user's data, or a failing disk
        return True


def is_on_volume(directory: Path) -> bool:
    """True if the directory, which need not exist, lies outside the container's own file system."""
    # Leave out the last parent, /, which is always a mount point.
    return any(map(os.path.ismount, (directory, *directory.parents)[:-1]))
