"""Sets up a daemon's log: structlog, as coloured lines on a terminal, as entries of systemd's journal if
stderr is connected to it, and as JSON lines otherwise.

`raftd.shared.process.daemon` calls this once; all other modules call `structlog.get_logger()`. Levels below
the chosen one cost a method call that does nothing, and the level can be changed while the program runs.
"""

import logging
import os
import sys
from typing import Any, Final, TextIO

import structlog

from raftd.shared.process.journald import JournalLogger, entry, writes_to_journal

_Logger: Final[Any] = type("_Logger", (structlog.make_filtering_bound_logger(logging.DEBUG),), {})
"""The class of all loggers; `set_level` changes its methods."""

_METHODS: Final = ("debug", "info", "warning", "warn", "error", "critical", "fatal", "exception", "log")


def set_up_logging(level: str, *, stream: TextIO | None = None) -> None:
    """Log events of `level` ("debug", "info", "warning" or "error") and above to `stream` (stderr)."""
    stream = stream or sys.stderr
    logger_factory: Any = structlog.WriteLoggerFactory(stream)
    processors: list[Any] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if stream.isatty():
        colours = not os.environ.get("NO_COLOR")
        # Without rich: its tracebacks print local variables, and with them what clients store.
        plain = structlog.dev.plain_traceback
        processors.append(structlog.dev.ConsoleRenderer(colors=colours, exception_formatter=plain))
    elif writes_to_journal(stream, os.environ):
        journal = JournalLogger(stream)
        logger_factory = lambda *_: journal  # noqa: E731
        processors += [structlog.processors.format_exc_info, entry]
    else:
        processors += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    set_level(level)
    structlog.configure(
        processors=processors,
        wrapper_class=_Logger,
        logger_factory=logger_factory,
        cache_logger_on_first_use=True,
    )


def set_level(level: str) -> None:
    """Set the level of every logger, including existing ones."""
    chosen = structlog.make_filtering_bound_logger(getattr(logging, level.upper()))
    for name in _METHODS:
        setattr(_Logger, name, getattr(chosen, name))
