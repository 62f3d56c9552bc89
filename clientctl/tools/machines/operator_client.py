"""Calls a cluster with the operator's key in its directory, through the machines' SSH connections."""

from typing import Final

from clientctl.connection.administration import Administration
from clientctl.tls import Tls
from clientctl.tools.certificates.issuing import OPERATOR
from clientctl.tools.machines.configuration import operator_settings
from clientctl.tools.machines.preparation import MachineFolders
from clientctl.tools.machines.ssh.logins import Logins

CALL_TIMEOUT_S: Final = 10.0


def operator_client(folders: MachineFolders, logins: Logins) -> Administration:
    """Raises ValueError for invalid files."""
    settings = operator_settings(folders.in_service(), str(folders.certificates.directory / OPERATOR))
    tls = Tls(settings["cacert"], settings["cert"], settings["key"])
    return Administration(settings["endpoints"].split(","), CALL_TIMEOUT_S, dial=logins.dialling(tls))
