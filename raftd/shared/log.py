"""The servers' loggers. A daemon's logging is configured by `raftd.serving.process.logs`.

A server embedded in another program, such as a test, must not write into that program's output or use its
structlog processors. It logs through `logging` instead, under the name raftd.
"""

import logging
from contextvars import Context, ContextVar
from typing import Any, Final

import structlog

_is_embedded: Final = ContextVar("is_embedded", default=False)
_EMBEDDED: Final = structlog.wrap_logger(
    logging.getLogger("raftd"),
    processors=[
        structlog.stdlib.filter_by_level,
        structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback),
    ],
    wrapper_class=structlog.stdlib.BoundLogger,
)


class _Logger:
    """Picks the daemon's or the embedded logger on every call, because modules create their loggers at import
    time."""

    def __init__(self) -> None:
        self._daemon_logger = structlog.get_logger()

    def always(self, event: str, **fields: object) -> None:
        """Log at the level info, whatever a daemon's --log-level is."""
        (_EMBEDDED.info if _is_embedded.get() else self._daemon_logger.msg)(event, **fields)

    def __getattr__(self, method: str) -> Any:
        return getattr(_EMBEDDED if _is_embedded.get() else self._daemon_logger, method)


def get_logger() -> Any:
    """Return a logger with structlog's interface."""
    return _Logger()


def embedded_context() -> Context:
    """Return a context for the thread of a server that is embedded in another program."""
    context = Context()
    context.run(_is_embedded.set, True)
    return context
