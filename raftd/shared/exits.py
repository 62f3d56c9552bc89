"""Says in words how a child process has ended."""

import signal
from typing import Final

_LIKELY_CAUSES: Final = {
    "SIGKILL": "probably for lack of memory (see `sudo dmesg`)",
    "SIGBUS": "probably because a file was cut short or its disk has failed",
    "SIGXFSZ": "because a file has exceeded `ulimit -f`",
    "SIGXCPU": "because it has exceeded `ulimit -t`",
}


def describe_exit(status: int) -> str:
    """Return a predicate such as "ended with status 3", given a `returncode`."""
    if status >= 0:
        return f"ended with status {status}"
    name = next((known.name for known in signal.Signals if known == -status), f"signal {-status}")
    return ", ".join(filter(None, [f"was killed by {name}", _LIKELY_CAUSES.get(name)]))
