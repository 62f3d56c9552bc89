"""The flag of nodes and proxies that says how often idle watches hear of their progress."""

from raftd.shared.limits import WATCH_NOTIFY_MIN_S, WATCH_NOTIFY_S
from raftd.shared.settings.configuration import option, seconds_of


def notify_interval(value: str) -> float:
    """Parse the interval. As in etcd, 0 stands for the default, and too short a one for the shortest."""
    return max(seconds_of(value), WATCH_NOTIFY_MIN_S) if seconds_of(value) else WATCH_NOTIFY_S


def notify_option() -> float:
    """Return the field for the option."""
    return option(
        "watch-progress-notify-interval",
        notify_interval,
        "How often a watch that has asked for it is told how far it is while nothing happens.",
        "DURATION",
        default=WATCH_NOTIFY_S,
    )
