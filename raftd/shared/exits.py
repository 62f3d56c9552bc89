"""Describes how a child process exited, for use in messages."""

import signal
from typing import Final

_LIKELY_CAUSES: Final = {
    "SIGKILL": "probably because the machine ran out of memory (see `sudo dmesg`)",
    "SIGBUS": "probably because a file was truncated or its disk has failed",
    "SIGXFSZ": "because a file exceeded `ulimit -f`",
    "SIGXCPU": "because it exceeded `ulimit -t`",
}


def describe_exit(status: int) -> str:
    """Return a phrase such as "ended with status 3", given a `returncode`."""
    if status >= 0:
        return f"ended with status {status}"
    name = next((known.name for known in signal.Signals if known == -status), f"signal {-status}")
    return ", ".join(filter(None, [f"was killed by {name}", _LIKELY_CAUSES.get(name)]))
