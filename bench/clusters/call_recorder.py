"""Runs a server, and counts the Python functions that its threads call or resume.

`python -m bench.clusters.call_recorder FILE MODULE ARGUMENT...` counts between two `TOGGLE` signals, and then
writes the counts to FILE. Compiled functions are invisible to it.
"""

import json
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path
from types import CodeType
from typing import Final

TOGGLE: Final = signal.SIGURG


def main() -> None:
    file = Path(sys.argv.pop(1))
    module = sys.argv.pop(1)
    monitoring, tool = sys.monitoring, sys.monitoring.PROFILER_ID
    calls: Counter[str] = Counter()

    def count(code: CodeType, _: int) -> None:
        calls[code.co_qualname] += 1

    def toggle(*_: object) -> None:
        if not monitoring.get_events(tool):
            calls.clear()
            monitoring.set_events(tool, monitoring.events.PY_START | monitoring.events.PY_RESUME)
            return
        monitoring.set_events(tool, 0)
        part = file.with_suffix(".part")
        part.write_text(json.dumps(calls.copy()))
        part.rename(file)

    monitoring.use_tool_id(tool, __name__)
    for event in (monitoring.events.PY_START, monitoring.events.PY_RESUME):
        monitoring.register_callback(tool, event, count)
    signal.signal(TOGGLE, toggle)
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
