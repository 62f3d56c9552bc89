"""The default timeouts of the library and the command.

They are separate from `clientctl.config`, whose dataclasses take longer to import than a single call takes to
run.
"""

from typing import Final

TIMEOUT_S: Final = 5.0
"""The default timeout of an operation; the same as etcdctl's."""

DIAL_TIMEOUT_S: Final = 2.0
"""The command line's default timeout for connecting; the same as etcdctl's."""
