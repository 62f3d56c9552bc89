"""The entry point of `proxyd`."""

import sys

from raftd.shared.systems import refuse_on_windows

# ruff: noqa: E402
refuse_on_windows("proxyd", SystemExit)  # before the imports that would fail there

from proxyd import server
from proxyd.options import ProxyConfiguration
from raftd.serving.process import daemon
from raftd.shared.tls.loader import NotValidYet

ABOUT = (
    "A single endpoint for the clients of a raftd cluster: routes writes to the leader and reads to "
    "followers, and retries requests across leader changes."
)


def main() -> None:
    """Run the program and exit with its status; never returns."""
    # After a failure, systemd retries until the clock is right.
    exit_statuses: dict[type[Exception], int] = {NotValidYet: daemon.EXIT_FAILURE}
    sys.exit(daemon.run(ProxyConfiguration, "proxyd", ABOUT, server.run, exit_statuses=exit_statuses))
