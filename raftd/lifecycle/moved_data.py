"""Detects that a flag, such as the one in the systemd unit, overrides `data-dir` in the configuration
file."""

import os
from pathlib import Path

from raftd.options import NodeConfiguration
from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.store import StoreRefused
from raftd.store.files.directory import LOG_FILE, NO_DATA_FILE, refused_on_error

log = get_logger()


def refuse_overlooked_data(configuration: NodeConfiguration) -> None:
    """Warn if the configuration file names a different directory than the one in use. Raise StoreRefused if
    the node would start empty although the named directory has data, or cannot be read. Blocks."""
    given, name = configuration.given.get("data-dir"), configuration.given.get("name")
    if given is None or given.overrides is None or not given.overrides.value:
        return
    in_use, named, setting = configuration.directory, Path(given.overrides.value), given.overrides.where
    if os.path.realpath(named) == os.path.realpath(in_use):
        return
    log.warning("an option has no effect", option=setting, reason=f"{given.name} {in_use} overrides {named}")
    # If a flag overrides the file's name too, the file describes another node, whose data is not this node's.
    is_another_nodes_file = name and name.overrides and name.overrides.value != name.value
    with refused_on_error(in_use):
        if is_another_nodes_file or _has_data(in_use):
            return
    try:
        if not (_has_data(named) or _has_data(named / configuration.name)):
            return
        finding = "has data"
    except OSError as error:
        finding = f"cannot be read ({error.strerror})"
    raise StoreRefused(
        f"{setting} points to {named}, which {finding}, but {given.name} overrides it with the empty "
        f"directory {in_use}: mount or move the data to {in_use}, or remove the setting to start without the "
        "data"
    )


def _has_data(directory: Path) -> bool:
    return file_exists(directory / LOG_FILE) and not file_exists(directory / NO_DATA_FILE)
