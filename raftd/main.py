"""The entry point of `raftd`, the data node."""

import os
import sys

from raftd.shared.systems import refuse_on_windows, refuse_without_lmdb

# ruff: noqa: E402
refuse_on_windows("raftd", SystemExit)  # this must precede the imports, which would fail on Windows
refuse_without_lmdb("raftd", SystemExit)

from raftd.kv.schema.log_entry import NewerFormat
from raftd.lifecycle import preflight, startup
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import FormationRefused
from raftd.serving.process import daemon
from raftd.shared.etcd.version import ETCD_VERSION
from raftd.shared.settings.installed_version import installed_version
from raftd.shared.tls.loader import NotValidYet
from raftd.store import DirectoryReplaced, DiskFull, Fenced, StoreRefused

ABOUT = "Run a node of a durable key-value store that is replicated with Raft and implements etcd's v3 API."

EXIT_STATUSES = {
    StoreRefused: daemon.EXIT_STORAGE_REFUSED,
    NewerFormat: daemon.EXIT_STORAGE_REFUSED,
    FormationRefused: daemon.EXIT_STORAGE_REFUSED,
    Fenced: daemon.EXIT_FENCED,
    DiskFull: daemon.EXIT_FAILURE,  # systemd then retries until there is space
    DirectoryReplaced: daemon.EXIT_FAILURE,  # systemd then starts the node on the real volume
    NotValidYet: daemon.EXIT_FAILURE,  # systemd then retries until the clock is right
}


def main() -> None:
    """Run the program and exit with its status; never returns."""
    if os.path.basename(sys.argv[0]) == "etcd" and not {"--version", "-version"}.isdisjoint(sys.argv[1:]):
        # Tools read the first line to learn which API they may use.
        print(f"etcd Version: {ETCD_VERSION}\nThis is raftd {installed_version()}, which serves that API.")
        sys.exit(daemon.EXIT_OK)
    sys.exit(
        daemon.run(
            NodeConfiguration,
            "raftd",
            ABOUT,
            startup.run,
            exit_statuses=EXIT_STATUSES,
            file_problems=preflight.file_problems,
        )
    )
