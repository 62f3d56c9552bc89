"""The `version` command."""

from importlib.metadata import version as installed_version

from clientctl.cli.command import subcommand
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from raftd.shared.etcd.version import API_VERSION

ETCDCTL_VERSION = "3.5"
"""The etcdctl version that clientctl emulates when invoked under that name."""


@subcommand(root, "version")
def _version(settings: Settings) -> int:
    if settings.as_etcdctl:
        write(f"etcdctl version: {ETCDCTL_VERSION}.0\nAPI version: {ETCDCTL_VERSION}\n".encode())
        return DONE
    write(f"clientctl version: {installed_version('raftd')}\nAPI version: {API_VERSION}\n".encode())
    return DONE
