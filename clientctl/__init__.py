"""The client library and the command line.

`Client` is for Trio; `clientctl.sync` and `clientctl.aio` have the same for other programs.
"""

import _thread
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from clientctl.client import Client as Client


# gevent or eventlet have put functions of their own there.
if not isinstance(_thread.start_new_thread, type(len)):
    from raftd.shared.tasks import greenlets as greenlets


def __getattr__(name: str) -> Any:
    """Import the client when it is used: the command line often does without it, and starts sooner."""
    if name == "Client":
        from clientctl.client import Client

        return Client
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
