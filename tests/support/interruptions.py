"""Interrupts a call at each of its lines, as a signal handler may."""

import sys


def at_line(number, act, function):
    """Call `function`, and `act` before its nth line in our code. Return False if it has fewer lines."""
    lines = 0

    def trace(frame, event, _):
        nonlocal lines
        if not frame.f_globals["__name__"].startswith(("clientctl", "raftd")):
            return None
        lines += event == "line"
        if event == "line" and lines == number:
            act()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(before)
    return lines >= number
