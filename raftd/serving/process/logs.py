"""Configures structlog for a daemon: coloured lines on a terminal, journal entries if stderr is connected to
systemd's journal, and JSON lines otherwise.

`raftd.serving.process.daemon` calls this once; other modules just get a logger. Logging below the configured
level costs one no-op method call, and the level can be changed at runtime.
"""

import logging
import os
import sys
from typing import Any, Final, TextIO

import structlog

from raftd.serving.process.journald import JournalLogger, entry, writes_to_journal
from raftd.serving.process.log_output import LogOutput

_Logger: Final[Any] = type("_Logger", (structlog.make_filtering_bound_logger(logging.DEBUG),), {})
"""The class of all loggers; `set_level` changes its methods."""

_METHODS: Final = ("debug", "info", "warning", "warn", "error", "critical", "fatal", "exception", "log")
"""Not `msg`, which serves the lines that are always logged."""


def set_up_logging(level: str, *, stream: TextIO | None = None) -> LogOutput:
    """Log events of `level` ("debug", "info", "warning" or "error") and above to `stream` (stderr). Returns
    the output, for lines that are not events."""
    stream = stream or sys.stderr
    output = LogOutput(stream, lambda count: structlog.get_logger().error("log lines dropped", count=count))
    logger: LogOutput | JournalLogger = output
    processors: list[Any] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if stream.isatty():
        colours = not os.environ.get("NO_COLOR")
        # Avoid rich's tracebacks: they print local variables, which may hold clients' data.
        plain = structlog.dev.plain_traceback
        processors.append(structlog.dev.ConsoleRenderer(colors=colours, exception_formatter=plain))
    elif writes_to_journal(stream, os.environ):
        logger = JournalLogger(output.msg)
        processors += [structlog.processors.format_exc_info, entry]
    else:
        processors += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    set_level(level)
    structlog.configure(
        processors=processors,
        wrapper_class=_Logger,
        logger_factory=lambda *_: logger,
        cache_logger_on_first_use=True,
    )
    return output


def set_level(level: str) -> None:
    """Set the level of every logger, including existing ones."""
    chosen = structlog.make_filtering_bound_logger(getattr(logging, level.upper()))
    for name in _METHODS:
        setattr(_Logger, name, getattr(chosen, name))
