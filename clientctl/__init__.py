"""The client library and the command line tool.

`Client` runs on Trio. `clientctl.sync` and `clientctl.aio` offer the same API to blocking and asyncio
programs.

    client, sync, aio, etcd3     the clients; the other modules at this level are their handles and values
    recipes, handles, threads    their internals: locks and queues, handle lifetimes, the client's thread
    connection                   calls, retries, and watches that survive a failover
    arguments, files             durations, endpoints and settings; output files and standard streams
    tools                        operator tools: machines, certificates, members, users, backup, doctor
    cli, main                    the commands, with one folder for each section of --help

The library imports neither `tools` nor `cli`.
"""

import _thread
from importlib import import_module

import raftd.shared  # noqa: F401  # it finds `proto.rpc_pb2` beside another package named `proto`
lazy from clientctl.client import Client

__all__ = ["Client"]

# True if gevent or eventlet has monkey-patched threading.
if not isinstance(_thread.start_new_thread, type(len)):
    greenlets = import_module("clientctl.threads.greenlets")  # at once, even if imports are lazy
