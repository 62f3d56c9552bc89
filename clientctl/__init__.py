"""The client library and the command line tool.

`Client` runs on Trio. `clientctl.sync` and `clientctl.aio` offer the same API to blocking and asyncio
programs.
"""

import _thread
from importlib import import_module
from typing import TYPE_CHECKING

import raftd.shared  # noqa: F401  # it finds `proto.rpc_pb2` beside another package named `proto`

if TYPE_CHECKING:
    from clientctl.client import Client as Client

__all__ = ["Client"]

# True if gevent or eventlet has monkey-patched threading.
if not isinstance(_thread.start_new_thread, type(len)):
    greenlets = import_module("clientctl.threads.greenlets")  # at once, even if imports are lazy


def _import_lazily(name: str) -> object:
    """Import the client on first use: many commands do not need it, and start faster without it."""
    if name == "Client":
        from clientctl.client import Client

        return Client
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _import_lazily
