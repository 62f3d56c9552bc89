"""Runs a server, and records when its event loop calls a Python function or writes to a socket.

`python -m bench.clusters.call_recorder FILE MODULE ARGUMENT...` records between two `TOGGLE` signals, and
then writes FILE. Compiled functions are invisible to it.
"""

import json
import runpy
import signal
import sys
import time
from pathlib import Path
from typing import Final, TypedDict

TOGGLE: Final = signal.SIGURG
CALLS_MAX: Final = 5_000_000


class Recording(TypedDict):
    """Times on the monotonic clock, which all processes of a machine share."""

    calls: list[float]
    sends: list[float]


def main() -> None:
    file, module = Path(sys.argv.pop(1)), sys.argv.pop(1)
    recording = Recording(calls=[], sends=[])

    def record(_: object, event: str, function: object) -> None:
        if len(recording["calls"]) >= CALLS_MAX:
            return
        if event == "call":
            recording["calls"].append(time.monotonic())
        elif event == "c_call" and getattr(function, "__qualname__", "") == "socket.send":
            recording["sends"].append(time.monotonic())

    def toggle(*_: object) -> None:
        if sys.getprofile() is None:
            sys.setprofile(record)
            return
        sys.setprofile(None)
        part = file.with_suffix(".part")
        part.write_text(json.dumps(recording))
        part.rename(file)

    signal.signal(TOGGLE, toggle)
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
