"""Runs commands on the host, and waits for conditions."""

import subprocess
import time

BOUND_S = 600.0
UNTIL_S = 180.0
POLL_S = 0.5


def call(*argv, stdin=b"", **options):
    """Run a command that must succeed; return its standard output."""
    argv = [str(it) for it in argv]
    done = subprocess.run(argv, input=stdin, capture_output=True, timeout=BOUND_S, **options)
    assert done.returncode == 0, f"{argv}: {(done.stdout + done.stderr).decode(errors='replace')}"
    return done.stdout.decode()


def until(condition, explain=lambda: ""):
    """Poll until the condition is true, and return its value."""
    deadline = time.monotonic() + UNTIL_S
    while not (value := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(POLL_S)
    return value
