"""The client library and the command line tool.

`Client` runs on Trio. `clientctl.sync` and `clientctl.aio` offer the same API to blocking and asyncio
programs.
"""

import _thread
from importlib import import_module

import raftd.shared  # noqa: F401  # it finds `proto.rpc_pb2` beside another package named `proto`
lazy from clientctl.client import Client

__all__ = ["Client"]

# True if gevent or eventlet has monkey-patched threading.
if not isinstance(_thread.start_new_thread, type(len)):
    greenlets = import_module("clientctl.threads.greenlets")  # at once, even if imports are lazy
