"""Finds the changed settings that will cause a delivery to delete data. This module does no I/O."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from clientctl.tools.backup.config import Policy, parse_max_size
from clientctl.tools.machines.describe.manifests import Manifest
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.raftd_python.retention import BACKUP, DEFAULT_LIMIT, HISTORY, URL, Settings
from raftd.shared.settings.units import format_duration, format_size, parse_duration, parse_size


class _Bound(NamedTuple):
    """How much data a setting keeps. A bound without a `unit` can be compared with a bound in any unit."""

    text: str
    amount: float
    unit: str = ""

    def is_below(self, other: _Bound) -> bool:
        """True if this bound keeps less than `other`, or may do so because their units differ."""
        return self.amount < other.amount or len({self.unit, other.unit} - {""}) > 1


_NO_LIMIT: Final = _Bound("none", math.inf)
_EVERYTHING: Final = _Bound("everything", math.inf)
_AS_MUCH_AS_FITS: Final = _Bound("as much as fits", 2**64)
"""More than any retention, and less than everything."""


def deletions(seen: Observation, name: str) -> Iterator[str]:
    """Describe each setting that will keep less on this machine. A machine that newly runs the backup is
    compared with the previous uploader, whose files it takes over. A new node is compared with the other
    nodes, because it compacts for all of them when it leads."""
    preview = seen.previews.get(name)
    present = preview.retention if preview else {}
    for subject, settings in seen.coming_retention(name).items():
        others = [other.retention[subject] for other in seen.previews.values() if subject in other.retention]
        old_settings = [present[subject]] if subject in present else others
        if subject == BACKUP and not old_settings:
            old_settings = _of_stopped_backup(seen, name, settings)
        for title, bound_of in _BOUNDS[subject].items():
            try:
                new, old_bounds = bound_of(settings), list(map(bound_of, old_settings))
            except ValueError:
                continue  # no service starts with such a value
            if old_bounds and all(map(new.is_below, old_bounds)):
                old = min(old_bounds, key=lambda bound: bound.amount)
                yield f"change {title} from {old.text} to {new.text}, which deletes {_LOSSES[subject]}"


def _of_stopped_backup(seen: Observation, name: str, coming: Settings) -> list[Settings]:
    """Return the recorded settings with which a backup last ran at the URL in `coming`."""
    if recorded := seen.last_seen.backup:
        default = {key: value for key, value in coming.items() if key == DEFAULT_LIMIT}
        return [{**recorded, **default}] if recorded.get(URL) == coming.get(URL) else []
    # An older last-seen.json has no `backup`. The machines' records then give only the size limit of
    # cluster.toml, and only if the backup was configured at their last delivery.
    delivered = (Manifest.parse(claim["manifest"]).settings for claim in seen.claims.values())
    return [
        {**coming, "max-size": str(settings.get("backup-max-size", ""))}
        for settings in delivered
        if str(settings.get("backup", "")).rstrip("/") == coming.get(URL)
        and settings.get("backup-on") != name
    ]


def _size_limit(settings: Settings) -> _Bound:
    if text := settings.get("max-size"):
        return _Bound(text, parse_max_size(text))
    if default := settings.get(DEFAULT_LIMIT):
        return _Bound(f"its default of {format_size(int(default))}", int(default))
    return _NO_LIMIT


def _keep(settings: Settings) -> _Bound:
    text = settings.get("keep", format_duration(Policy().keep_s))
    return _Bound(text, parse_duration(text))


def _count(flag: str, default: int, settings: Settings) -> _Bound:
    text = settings.get(flag, str(default))
    return _Bound(text, int(text))


def _history(settings: Settings) -> _Bound:
    text = settings.get("auto-compaction-retention")
    if text is None:
        return _AS_MUCH_AS_FITS
    if settings.get("auto-compaction-mode") == "revision":
        bound = _Bound(f"{text} revisions", int(text), "revisions")
    else:
        hours = parse_duration(text, "h")
        bound = _Bound(format_duration(hours * 3600) if text[-1].isdigit() else text, hours, "hours")
    return bound if bound.amount else _EVERYTHING


def _quota(settings: Settings) -> _Bound:
    """Return the quota that limits a node's history, if any. Only a node without a retention compacts to stay
    within its quota."""
    text = settings.get("quota-backend-bytes", "0")
    is_in_force = "auto-compaction-retention" not in settings and parse_size(text) > 0
    return _Bound(text, parse_size(text)) if is_in_force else _NO_LIMIT


_BOUNDS: Final[dict[str, dict[str, Callable[[Settings], _Bound]]]] = {
    BACKUP: {
        "the backup's size limit": _size_limit,
        "the backup's --keep": _keep,
        "the backup's --keep-daily": partial(_count, "keep-daily", Policy().keep_daily),
        "the backup's --keep-weekly": partial(_count, "keep-weekly", Policy().keep_weekly),
    },
    HISTORY: {"the history retention": _history, "the quota at which history is compacted": _quota},
}
_LOSSES: Final = {
    BACKUP: "the restore points beyond the new limit",
    HISTORY: "the old versions of keys beyond the new limit",
}
