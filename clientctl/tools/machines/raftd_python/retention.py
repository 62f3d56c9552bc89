"""Reads the settings that decide how long data is kept, as typed. `plan/deletions.py` compares them.

A machine reports no other settings, because those may be secret.
"""

import shlex
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from clientctl.tools.machines.raftd_python.folder import unit_of
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE, backup_url, environment_of

Settings = Mapping[str, str]
"""The values by flag name, without the leading dashes. Flags that are not set are absent."""
BACKUP, HISTORY = "backup", "history"
DEFAULT_LIMIT: Final = "default-limit"
"""Among a backup's settings: the default size limit that its uploader has recorded, in bytes."""
URL: Final = "url"
"""Among a backup's settings: where it is stored."""
_VARIABLES: Final = {
    "CLIENTCTL_BACKUP_RUN_MAX_SIZE_BYTES": "max-size",
    "BACKUP_MAX_SIZE": "max-size",
    "CLIENTCTL_BACKUP_RUN_KEEP_S": "keep",
    "CLIENTCTL_BACKUP_RUN_KEEP_DAILY": "keep-daily",
    "CLIENTCTL_BACKUP_RUN_KEEP_WEEKLY": "keep-weekly",
}
"""The flag that each variable sets. Of two variables for one flag, the later takes precedence."""
_OF_NODE: Final = ("auto-compaction-mode", "auto-compaction-retention", "quota-backend-bytes")


def retention_in(files: Mapping[str, str], root: str | None = None) -> dict[str, Settings]:
    """Return the settings of the `BACKUP` and of the node's `HISTORY`, if these files have them. With the
    `root` of the machine that has the files, also look for the `DEFAULT_LIMIT`."""
    settings: dict[str, Settings] = {}
    for name, text in files.items():
        with suppress(ValueError):  # no service starts with such a file
            if name == BACKUP_FILE:
                settings[BACKUP] = _of_backup(text) | ({} if root is None else _default_limit(text, root))
            elif unit_of(name).startswith("raftd@"):
                given = {key.replace("_", "-"): str(value) for key, value in tomllib.loads(text).items()}
                settings[HISTORY] = {key: given[key] for key in _OF_NODE if key in given}
    return settings


def _of_backup(text: str) -> dict[str, str]:
    """Return the backup's settings from the text of backup.env. A flag overrides its variable, and if a flag
    is repeated, the last one counts."""
    variables = environment_of(text)
    settings = {flag: variables[name] for name, flag in _VARIABLES.items() if variables.get(name)}
    words = iter(shlex.split(variables.get("BACKUP_FLAGS", "")))
    for word in words:
        flag, equals, value = word.removeprefix("--").partition("=")
        if word.startswith("--") and flag in _VARIABLES.values():
            settings[flag] = value if equals else next(words, "")
    if url := backup_url(text).rstrip("/"):
        settings[URL] = url
    return settings


def _default_limit(text: str, root: str) -> dict[str, str]:
    if (url := backup_url(text)).startswith("/"):
        with suppress(OSError, ValueError, IndexError):
            return {DEFAULT_LIMIT: str(int(Path(root + url, "size-limit").read_bytes().split()[0]))}
    return {}
