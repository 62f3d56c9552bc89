"""Adapts the commands that a message suggests, so that they reach the cluster that it is about."""

import re
import shlex
from typing import Final

import click

from clientctl.cli.global_flags import names_cluster
from clientctl.cli.settings import Settings

CLUSTER_COMMAND: Final = r"`(clientctl (?:member|alarm) [^`]+)`"


def remedy_at(settings: Settings, remedy: str) -> str:
    """Add the cluster's flags to a remedy's commands, unless it is this machine's default cluster."""
    if not names_cluster(click.get_current_context()):
        return remedy
    flags = shlex.join(settings.cluster_flags())
    return re.sub(CLUSTER_COMMAND, lambda found: f"`{found[1]} {flags}`", remedy)
