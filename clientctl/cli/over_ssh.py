"""Lets a command with --dir reach the cluster of that directory over SSH, as its operator."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from clientctl.cli.machines import plans
from clientctl.cli.settings import Settings
from raftd.shared.systems import refuse_on_windows
lazy from clientctl.connection.link import Dial
lazy from clientctl.tools.certificates.ca import CertificatesRefused
lazy from clientctl.tools.certificates.issuing import OPERATOR, CertificateDirectory
lazy from clientctl.tools.machines.describe.configuration import operator_settings
lazy from clientctl.tools.machines.describe.preparation import MachineFolders
lazy from clientctl.tools.machines.observe.operator_client import (
    CALL_TIMEOUT_S,
    refresh_operator,
)
lazy from clientctl.tools.machines.ssh.logins import Logins, logins
lazy from raftd.shared.tls.identity import Role

_LOGINS: Final = "clientctl.logins"
"""The key under which click's context keeps the SSH connections."""


def operator_values(directory: str, *, only_nodes: bool) -> dict[str, Any]:
    """Return the flags' defaults for this directory. No machine is contacted yet. Raises UsageError."""
    with _folders(directory) as folders:
        description = folders.in_service()
        if only_nodes:
            description = replace(description, machines=description.of(Role.NODE))
        values = operator_settings(description, str(Path(directory, OPERATOR)))
    endpoints = tuple(values["endpoints"].split(","))
    timeouts = dict.fromkeys(("timeout", "dial_timeout"), CALL_TIMEOUT_S)
    return {**values, **timeouts, "endpoints": endpoints, "directory": directory}


def dialling(settings: Settings) -> Dial:
    """Return a dial function that tunnels over SSH. The logins stay open until the command ends. Raises
    UsageError."""
    with _folders(settings.directory) as folders:
        return _logins(folders).dialling(settings.tls, renews_logins=True)


def backup_of(directory: str) -> tuple[str, str]:
    """Return the URL of the cluster's backup, and the machine that writes it. Raises UsageError."""
    with _folders(directory) as folders:
        return folders.description.backup, folders.description.backup_on


def _logins(folders: MachineFolders) -> Logins:
    context = click.get_current_context().find_root()
    connections: Logins | None = context.meta.get(_LOGINS)
    if connections is None:
        connections = context.with_resource(logins(folders.description.ssh_key, plans.progress))
        context.meta[_LOGINS] = connections
        connections.open(
            machine for machine in folders.in_service().machines if machine.role is not Role.CLIENT
        )
        if failure := connections.failure_of_all():
            plans.progress(
                f"Warning: no server is reachable over SSH, so connecting to the cluster directly: {failure}"
            )
    return connections


@contextmanager
def _folders(directory: str) -> Iterator[MachineFolders]:
    refuse_on_windows("--dir", click.UsageError)  # before the imports that fail there

    try:
        folders = plans.folders_of(CertificateDirectory(Path(directory)))
        refresh_operator(folders.certificates)
        yield folders
    except (CertificatesRefused, OSError, ValueError) as error:
        raise click.UsageError(str(error)) from None
