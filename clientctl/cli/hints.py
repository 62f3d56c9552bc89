"""Suggests what to do about a failed call. The servers cannot add such hints, because etcd's clients match on
the exact text of their errors."""

import os
import re
from typing import Final

from clientctl.errors import KeyValueError
from clientctl.tools.failures import describe
from raftd.shared import errors
from raftd.shared.reasons import Reason
lazy from clientctl.cli.machines.plans import find_directory

_BY_ETCD_TEXT: Final = {
    errors.USER_EMPTY.text: (
        "Authentication is enabled: give --user NAME, or use a certificate whose common name is a user name."
    ),
    errors.PERMISSION_DENIED_ERROR.text: (
        "The user (--user, or the certificate's common name) must exist and have a role with permission for "
        "these keys. Administration requires the root role. To set this up, run `clientctl user add NAME` "
        "and `clientctl user grant-role NAME ROLE` as root."
    ),
}
"""Hints by error text. The status code is not compared, because a refused watch has etcd's text but not its
code."""
_DEFAULT_ADDRESS: Final = "127.0.0.1:2379"
_CLIENT_METHODS: Final = r"/etcdserverpb\.\w+/(Range|Put|DeleteRange|Txn|Watch|Lease\w+|MemberList)"
"""The methods that every client port serves, whatever the server's release."""


def hint_for(error: KeyValueError) -> str:
    """Return the advice for an error, or "". A command that knows more attaches its own with `add_note`."""
    if notes := getattr(error, "__notes__", ()):
        return "\n".join(notes)
    cause = errors.root_cause(error.as_status())
    match cause.reason:
        case Reason.CERTIFICATE_REVOKED:
            return "Ask the cluster's administrator for a new certificate."
        case Reason.CERTIFICATE_REQUIRED:
            return "The server requires a client certificate: give --cert and --key."
        case Reason.CONNECTION_REFUSED if cause.details.get("address") == _DEFAULT_ADDRESS:
            if os.path.exists((directory := find_directory(None)) / "cluster.toml"):
                return (
                    f"No server is listening there. To reach your cluster over SSH, give --dir {directory}."
                )
            return (
                "No server is listening there. Start one with `raftd`, or name your cluster with "
                "--endpoints HOST:PORT."
            )
        case Reason.METHOD_NOT_FOUND if re.fullmatch(_CLIENT_METHODS, cause.details.get("method", "")):
            return (
                "This seems to be a peer port. Point --endpoints at the client port, which is 2379 by "
                "default."
            )
    return _BY_ETCD_TEXT.get(cause.text, "")


def cause_first(error: KeyValueError) -> str:
    """Return an error's message. If a revoked certificate has caused the error, say that first, because the
    message may otherwise only mention a timeout."""
    is_revoked = errors.root_cause(error.as_status()).reason is Reason.CERTIFICATE_REVOKED
    return f"the certificate is revoked ({describe(error)})" if is_revoked else describe(error)
