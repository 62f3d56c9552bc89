"""Says what to do about a failed call. Servers cannot, because etcd's clients match on their messages."""

import re
from typing import Final

from raftd.shared import errors

_REVOKED: Final = "the certificate: it is revoked"
_HINTS: Final = {
    f"{errors.USER_EMPTY.text}$": (
        "Authentication is on: give --user NAME, or a certificate whose common name is a user's."
    ),
    f"{errors.PERMISSION_DENIED_ERROR.text}$": (
        "The user (--user, or the certificate's common name) must exist, and needs a role with "
        "permission for the keys, or the role root to administer. Root runs `clientctl user add NAME` "
        "and `clientctl user grant-role NAME ROLE` for that."
    ),
    "root user does not exist$": "Create it first: clientctl user add root",
    _REVOKED: "Ask the cluster's administrator for a new certificate.",
    "alert certificate required": "The server requires a client certificate: give --cert and --key.",
    r"127\.0\.0\.1:2379\b.*Connection refused": (
        "No server listens there. Start one with `raftd`, or name your cluster with --endpoints HOST:PORT."
    ),
    # Every client port has these methods, whatever the server's release.
    r"Method not found: /etcdserverpb\.\w+/(Range|Put|DeleteRange|Txn|Watch|Lease\w+|MemberList)\b": (
        "This seems to be a peer port. Give --endpoints the client port, which is 2379 by default."
    ),
}
"""By a pattern of the error's text."""


def hint_for(error: Exception) -> str:
    """Return the advice for an error, or "". A command that knows more attaches its own with `add_note`."""
    if notes := getattr(error, "__notes__", ()):
        return "\n".join(notes)
    return next((hint for pattern, hint in _HINTS.items() if re.search(pattern, str(error))), "")


def cause_first(reason: str) -> str:
    """Begin an error's text with the revocation that has caused it, which a timeout would otherwise hide."""
    return f"the certificate is revoked ({reason})" if _REVOKED in reason else reason
