"""Loads a node's configuration as its command does."""

from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load


def configured(*arguments: str, environ: dict[str, str] | None = None) -> NodeConfiguration:
    return load(NodeConfiguration, "raftd", "1.0", "About.", arguments, environ or {})
