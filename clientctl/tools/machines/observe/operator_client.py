"""Calls a cluster with the operator's key in its directory, through the machines' SSH connections."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final

from clientctl.connection.administration import Administration
from clientctl.tls import Tls
from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.certificates.issuing import OPERATOR, CertificateDirectory
from clientctl.tools.machines.describe.configuration import operator_settings
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.ssh.logins import Logins
from raftd.shared.tls.identity import Role

CALL_TIMEOUT_S: Final = 10.0


def refresh_operator(certificates: CertificateDirectory) -> None:
    """Extend the operator's certificate if it is due. That certificate never leaves the directory, so the
    daily renewal does not cover it. Raises CertificatesRefused if it cannot be read."""
    if certificates.is_due(OPERATOR, Role.ADMIN):
        # Ignore a failure, because the old certificate may still be valid.
        with suppress(CertificatesRefused, OSError), certificates.alone():
            certificates.extend(certificates.directory / OPERATOR, None)


def operator_client(
    folders: MachineFolders, logins: Logins, *, without: Collection[str] = ()
) -> Administration:
    """Return a client for the cluster. The machines named in `without` are not used as endpoints, unless no
    other machine remains. Raises ValueError for invalid files."""
    description = folders.in_service()
    if others := [machine for machine in description.machines if machine.name not in without]:
        description = replace(description, machines=others)
    settings = operator_settings(description, str(folders.certificates.directory / OPERATOR))
    tls = Tls(settings["cacert"], settings["cert"], settings["key"])
    return Administration(settings["endpoints"].split(","), CALL_TIMEOUT_S, dial=logins.dialling(tls))
