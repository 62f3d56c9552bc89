"""Makes a crash of the interpreter leave a trace. The fast start of `clientctl` imports this module."""

import faulthandler
import sys


def log_stacks_on_crash() -> None:
    """Write the stacks of all threads to standard error if this process dies of a segmentation fault, or is
    aborted, for example by systemd's watchdog."""
    if sys.__stderr__ is not None and not faulthandler.is_enabled():  # standard error may be closed
        faulthandler.enable(sys.__stderr__)
