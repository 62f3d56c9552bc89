"""Lets a command with --dir reach the cluster of that directory over SSH, as its operator."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from clientctl.cli.admin import plans
from clientctl.cli.settings import Settings
from raftd.shared.systems import refuse_on_windows

if TYPE_CHECKING:
    from clientctl.connection.link import Dial
    from clientctl.tools.machines.describe.preparation import MachineFolders

_LOGINS: Final = "clientctl.logins"


def operator_values(directory: str) -> dict[str, Any]:
    """Return the flags' defaults for this directory. No machine is contacted yet. Raises UsageError."""
    refuse_on_windows("--dir", click.UsageError)
    from clientctl.tools.certificates.issuing import OPERATOR
    from clientctl.tools.machines.describe.configuration import operator_settings
    from clientctl.tools.machines.observe.operator_client import CALL_TIMEOUT_S, refresh_operator

    with _folders(directory) as folders:
        refresh_operator(folders.certificates)
        values = operator_settings(folders.in_service(), str(Path(directory, OPERATOR)))
    endpoints = tuple(values["endpoints"].split(","))
    timeouts = dict.fromkeys(("timeout", "dial_timeout"), CALL_TIMEOUT_S)
    return {**values, **timeouts, "endpoints": endpoints, "directory": directory}


def dialling(settings: Settings) -> "Dial":
    """Log in to the servers, until the command ends. Raises UsageError."""
    from clientctl.tools.machines.ssh.logins import logins
    from raftd.shared.tls.identity import Role

    context = click.get_current_context().find_root()
    with _folders(settings.directory) as folders:
        if (made := context.meta.get(_LOGINS)) is None:
            made = context.with_resource(logins(folders.description.ssh_key, plans.progress))
            context.meta[_LOGINS] = made
            made.open(it for it in folders.in_service().machines if it.role is not Role.CLIENT)
            if failure := made.failure_of_all():
                plans.progress(
                    f"Warning: SSH reaches no server, so the cluster is dialled directly: {failure}"
                )
        return made.dialling(settings.tls)


@contextmanager
def _folders(directory: str) -> Iterator["MachineFolders"]:
    from clientctl.tools.certificates.authority import CertificatesRefused
    from clientctl.tools.certificates.issuing import CertificateDirectory

    try:
        yield plans.folders_of(CertificateDirectory(Path(directory)))
    except (CertificatesRefused, OSError, ValueError) as error:
        raise click.UsageError(str(error)) from None
