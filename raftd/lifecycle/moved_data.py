"""Notices a `data-dir` in the configuration file that a flag overrides, as the systemd unit's does."""

import os
from pathlib import Path

from raftd.options import NodeConfiguration
from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.store import StoreRefused
from raftd.store.files.directory import LOG_FILE, NO_DATA_FILE, refused_on_error

log = get_logger()


def refuse_overlooked_data(configuration: NodeConfiguration) -> None:
    """Warn if the file names another directory than the one in use. Raise StoreRefused if the node would
    start empty although that directory has data, or cannot be read. Blocks."""
    given, name = configuration.given.get("data-dir"), configuration.given.get("name")
    if given is None or given.overrides is None or not given.overrides.value:
        return
    used, named, setting = configuration.directory, Path(given.overrides.value), given.overrides.where
    if os.path.realpath(named) == os.path.realpath(used):
        return
    log.warning("an option has no effect", option=setting, reason=f"{given.name} {used} overrides {named}")
    is_another_nodes_file = name and name.overrides and name.overrides.value != name.value
    with refused_on_error(used):
        if is_another_nodes_file or _has_data(used):
            return
    try:
        if not (_has_data(named) or _has_data(named / configuration.name)):
            return
        finding = "has data"
    except OSError as error:
        finding = f"cannot be read ({error.strerror})"
    raise StoreRefused(
        f"{setting} points to {named}, which {finding}, but {given.name} overrides it with the empty "
        f"directory {used}: mount or move the data to {used}, or remove the setting to start without the "
        "data"
    )


def _has_data(directory: Path) -> bool:
    return file_exists(directory / LOG_FILE) and not file_exists(directory / NO_DATA_FILE)
