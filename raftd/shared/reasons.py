"""The reasons for which calls fail, in a form that code can read.

etcd's errors have no reason: their codes and texts are part of etcd's protocol, and `Error.matches` compares
them. The texts of our own errors are only for people, so such an error needs a reason as soon as any code has
to distinguish it from others.
"""

from enum import Enum
from typing import Final


class Reason(Enum):
    """Why a call has failed. The values appear on the wire. Names in backquotes are keys of the failure's
    `details`."""

    # No connection could be made. All of these except NAME_NOT_RESOLVED have the details `address` and
    # `problem`.
    NAME_NOT_RESOLVED = "name-not-resolved"
    CONNECTION_REFUSED = "connection-refused"
    CONNECTION_DROPPED = "connection-dropped"
    """The attempt got no response at all, as happens behind a firewall or when the machine is off."""
    PLAINTEXT_FORBIDDEN = "plaintext-forbidden"
    CERTIFICATE_REQUIRED = "certificate-required"
    HANDSHAKE_FAILED = "handshake-failed"
    """If a certificate has expired, the detail `expired` says whose: "server" or "client"."""
    CONNECTION_FAILED = "connection-failed"
    """The connection failed in any other way. If the member is out of rotation, the detail `ailment` says
    why."""

    # A server is unavailable.
    DIAL_TIMED_OUT = "dial-timed-out"
    """No endpoint accepted a client's stream within the client's dial timeout."""
    NO_ANSWER = "no-answer"
    """The server has stopped responding on an open connection."""
    STOPPING = "stopping"
    STANDS_ASIDE = "stands-aside"
    """The member has a health condition, which the detail `ailment` describes, and leaves its clients to the
    others."""
    METHOD_NOT_FOUND = "method-not-found"
    """This port does not serve the `method`."""

    # A caller is refused.
    CERTIFICATE_REVOKED = "certificate-revoked"
    CERTIFICATE_REFUSED = "certificate-refused"
    """The certificate passed the handshake, but was refused for a reason other than revocation."""
    ADMIN_NEEDED = "admin-needed"
    """The method needs a certificate with the role admin."""
    USERS_CHANGED = "users-changed"

    # Reads and writes.
    REPLY_TOO_LARGE = "reply-too-large"
    FETCH_SEPARATELY = "fetch-separately"
    REVISION_UNREACHABLE = "revision-unreachable"
    REPLY_LOST = "reply-lost"
    """The write has happened, but its reply was too large to store for a retry."""
    NOT_FOR_CLIENTS = "not-for-clients"

    # Between members.
    CLUSTER_EXISTS = "cluster-exists"
    """The node belongs to a cluster that has formed without the caller's data directory."""
    WAITING_TO_REJOIN = "waiting-to-rejoin"
    """The node has no data, but knows that the cluster exists."""
    OTHER_INITIAL_CLUSTER = "other-initial-cluster"
    """The node has no data, and would bootstrap a cluster with other members."""
    OTHER_CLUSTER_TOKEN = "other-cluster-token"
    MEMBER_REMOVED = "member-removed"
    """The cluster has removed the caller, which may therefore delete its data."""
    MEMBER_LEFT_OUT = "member-left-out"
    """The cluster was forced without the caller, which may have writes that the cluster lacks."""
    DATA_OF_OTHER_LINEAGE = "data-of-other-lineage"
    """The caller is about to discard data that does not belong to this cluster."""


class WarningKind(Enum):
    """What a server's warning about its certificates is about. The values appear on the wire."""

    NOT_RELOADED = "not-reloaded"
    CA_EXPIRES = "authority-expires"
    RENEWAL_DUE = "renewal-due"


HANDSHAKE_REASONS: Final = frozenset({Reason.CERTIFICATE_REQUIRED, Reason.HANDSHAKE_FAILED})
NOT_SENT_REASONS: Final = HANDSHAKE_REASONS | {
    Reason.NAME_NOT_RESOLVED,
    Reason.CONNECTION_REFUSED,
    Reason.CONNECTION_DROPPED,
    Reason.PLAINTEXT_FORBIDDEN,
    Reason.CONNECTION_FAILED,
}
