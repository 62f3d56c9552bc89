"""Calls a cluster with the operator's key in its directory, through the machines' SSH connections."""

from contextlib import suppress
from typing import Final

from clientctl.connection.administration import Administration
from clientctl.tls import Tls
from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.certificates.issuing import OPERATOR, CertificateDirectory
from clientctl.tools.machines.configuration import operator_settings
from clientctl.tools.machines.preparation import MachineFolders
from clientctl.tools.machines.ssh.logins import Logins
from raftd.shared.tls.identity import Role

CALL_TIMEOUT_S: Final = 10.0


def refresh_operator(certificates: CertificateDirectory) -> None:
    """Extend the operator's certificate if it is due. It never leaves the directory, so no machine of the
    cluster renews it. Raises CertificatesRefused if it cannot be read."""
    if certificates.is_due(OPERATOR, Role.ADMIN):
        with suppress(CertificatesRefused, OSError), certificates.alone():  # it may still be valid
            certificates.extend(certificates.directory / OPERATOR, None)


def operator_client(folders: MachineFolders, logins: Logins) -> Administration:
    """Raises ValueError for invalid files."""
    settings = operator_settings(folders.in_service(), str(folders.certificates.directory / OPERATOR))
    tls = Tls(settings["cacert"], settings["cert"], settings["key"])
    return Administration(settings["endpoints"].split(","), CALL_TIMEOUT_S, dial=logins.dialling(tls))
