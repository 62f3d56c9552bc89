"""The default timeouts of the library and the command.

They are separate from `clientctl.config`, whose dataclasses take longer to import than a single call takes to
run.
"""

from typing import Final

TIMEOUT_S: Final = 5.0
"""The default timeout of an operation; the same as etcdctl's."""

DIAL_TIMEOUT_S: Final = 2.0
"""The command line's default timeout for connecting; the same as etcdctl's."""

HEAD_START_S: Final = 0.25
"""If an endpoint is silent for this long while it is dialled, the others are dialled in parallel (RFC
8305)."""

HEAD_START_SHARE: Final = 0.25
"""The head start is at most this fraction of the caller's timeout."""

HEAD_START_MIN_S: Final = 0.02
"""The shorter head start of each later endpoint, and of an endpoint that was silent on the last attempt."""
