"""The --watch-progress-notify-interval option of nodes and proxies."""

from raftd.shared.limits import WATCH_NOTIFY_MIN_S, WATCH_NOTIFY_S
from raftd.shared.settings.configuration import option, seconds_of


def notify_interval(value: str) -> float:
    """Parse the interval. As in etcd, 0 means the default, and shorter values are raised to the minimum."""
    return max(seconds_of(value), WATCH_NOTIFY_MIN_S) if seconds_of(value) else WATCH_NOTIFY_S


def notify_option() -> float:
    """Return the field for the option."""
    return option(
        "watch-progress-notify-interval",
        notify_interval,
        "Interval between progress notifications to idle watches that requested them.",
        "DURATION",
        default=WATCH_NOTIFY_S,
    )
