"""Runs on a machine, as root, for `bench`: fails a node and brings it back, or runs the load.

Functions may raise Refused or OSError.
"""

import subprocess
import tempfile
import threading
from contextlib import suppress
from typing import Final

from clientctl.tools.machines.system_python.host import Refused, run
from clientctl.tools.machines.system_python.session import at_hangup, progress

HEAL_AFTER_S: Final = 20
"""Longer than a trial, and shorter than the unit's watchdog, which would kill a frozen node."""
_TIMER: Final = "raftd-bench-heal"
_KILL: Final = ("kill", "--kill-who=main")
"""Ubuntu 24.04's systemd can report a failure after it has killed all processes of a unit. The option's newer
spelling, --kill-whom, needs systemd 252."""
_HEAL: Final = "systemctl kill --signal=CONT {unit}; systemctl start {unit}"
_FAULTS: Final = {"kill": (*_KILL, "--signal=KILL"), "term": ("stop",), "pause": ("kill", "--signal=STOP")}
_stop_requested: Final = threading.Event()


def harm(unit: str, fault: str) -> None:
    """Fail a service. A timer undoes that even if `heal` is never called."""
    _stop_timer()
    timer = (
        f"--unit={_TIMER}",
        f"--on-active={HEAL_AFTER_S}",
        "--timer-property=AccuracySec=1s",
        "--collect",
    )
    run("systemd-run", "--quiet", *timer, "/bin/sh", "-c", _HEAL.format(unit=unit))
    run("systemctl", *_FAULTS[fault], unit)


def heal(unit: str) -> None:
    run("/bin/sh", "-c", _HEAL.format(unit=unit))
    _stop_timer()


def run_load(argv: list[str]) -> str:
    """Run `bench`, pass on its messages, and return its output. When the connection ends, it is told to clean
    up and stop."""
    with tempfile.TemporaryFile("w+") as output:
        with subprocess.Popen(
            argv, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.PIPE, text=True, errors="replace"
        ) as process:
            threading.Thread(target=_terminate_on_request, args=(process,)).start()
            at_hangup(stop_load)
            for line in process.stderr or ():
                progress(line.rstrip("\n"), is_activity=False)
        output.seek(0)
        return output.read()


def stop_load() -> None:
    """Make `run_load` return early, with the results so far."""
    _stop_requested.set()


def _terminate_on_request(process: "subprocess.Popen[str]") -> None:
    _stop_requested.wait()
    process.terminate()


def _stop_timer() -> None:
    with suppress(Refused):  # there is none
        run("systemctl", "stop", f"{_TIMER}.timer")
