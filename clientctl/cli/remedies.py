"""Works out which flags a suggested command needs in order to reach the right cluster."""

from pathlib import Path

import click

from clientctl.cli.global_flags import names_cluster
from clientctl.cli.machines.plans import find_directory
from clientctl.cli.settings import Settings
from clientctl.tools.remedies import Place


def place_of(settings: Settings) -> Place:
    """Return the place of a client with these settings. This machine's default cluster needs no flags."""
    return Place(settings.cluster_flags() if names_cluster(click.get_current_context()) else ())


def place_beside(directory: Path) -> Place:
    """Return the place of a computer that has the directory of `setup`, but no client settings."""
    is_default = directory.resolve() == find_directory(None).resolve()
    return Place(directory=None if is_default else directory, has_client_settings=False)
