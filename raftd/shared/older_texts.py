"""Recognizes the sentences of the releases that sent no reasons. No other module reads our own sentences.

The patterns describe what those releases say, so they stay as they are when a message is reworded. Those
releases read the same sentences from this one: reword one only when they no longer need to work together.
"""

import re
from typing import Final

from raftd.shared import errors
from raftd.shared.reasons import Reason, WarningKind

_NOT_CONNECTED: Final = "failed to connect to all addresses"
_AT_ADDRESS: Final = rf"{_NOT_CONNECTED}; last error: (?P<address>\S+): "
_REMOVED: Final = "node [0-9a-f]+ was removed from this cluster"
_PATTERNS: Final = {
    errors.UNAVAILABLE: (
        (Reason.NAME_NOT_RESOLVED, "errors resolving .*"),
        (Reason.CONNECTION_REFUSED, f"{_AT_ADDRESS}(?P<problem>Connection refused)"),
        (Reason.CONNECTION_DROPPED, f"{_AT_ADDRESS}(?P<problem>no answer, not even a refusal)"),
        (Reason.PLAINTEXT_FORBIDDEN, rf"{_AT_ADDRESS}(?P<problem>\S+ is outside the networks that allow .*)"),
        (Reason.CERTIFICATE_REQUIRED, f"{_NOT_CONNECTED}: TLS handshake failed: .*certificate required"),
        (Reason.HANDSHAKE_FAILED, f"{_NOT_CONNECTED}: TLS handshake failed: .*"),
        (Reason.CONNECTION_FAILED, f"{_AT_ADDRESS}(?P<problem>.*)"),
        (Reason.CONNECTION_FAILED, f"{_NOT_CONNECTED}.*"),
        (Reason.NO_ANSWER, "the server does not answer"),
        (Reason.STOPPING, "the server is stopping"),
        (Reason.STANDS_ASIDE, "raftd: this member (?P<ailment>.+), so it stands aside: use another one"),
        (Reason.USERS_CHANGED, "raftd: users or roles have changed: make the call again"),
        (Reason.REVISION_UNREACHABLE, "raftd: there is no quorum, and this member lacks a revision .*"),
        (Reason.LEADER_TOO_OLD, "raftd: the leader's release takes no sessions"),
    ),
    errors.FAILED_PRECONDITION: (
        (Reason.WAITING_TO_REJOIN, "node .+ is not a member of cluster .+ is waiting to rejoin.*"),
        (Reason.CLUSTER_EXISTS, "(cluster [0-9a-f]+ knows|node .+ is not a member of cluster) .*"),
        (Reason.OTHER_INITIAL_CLUSTER, "node .+ has --initial-cluster '.*"),
        (Reason.OTHER_CLUSTER_TOKEN, "node .+ has --initial-cluster-token .*"),
        (Reason.MEMBER_REMOVED, _REMOVED),
        (Reason.MEMBER_LEFT_OUT, f"{_REMOVED}, which continues another history after --force-new-cluster"),
        (Reason.DATA_OF_OTHER_LINEAGE, "the cluster has been forced, restored or founded again without .*"),
    ),
    errors.NOT_FOUND: ((Reason.MEMBER_REMOVED, _REMOVED),),
    errors.UNIMPLEMENTED: ((Reason.METHOD_NOT_FOUND, "Method not found: (?P<method>[^;]*).*"),),
    errors.UNAUTHENTICATED: (
        (Reason.CERTIFICATE_REVOKED, "the certificate: it is revoked"),
        (Reason.CERTIFICATE_REFUSED, "the certificate: .*"),
    ),
    errors.PERMISSION_DENIED: (
        (Reason.ADMIN_NEEDED, "etcdserver: permission denied: this needs a certificate with the role .*"),
    ),
    # Those releases use this sentence for FETCH_SEPARATELY too.
    errors.RESOURCE_EXHAUSTED: ((Reason.REPLY_TOO_LARGE, "raftd: the reply would be larger than .*"),),
    errors.UNKNOWN: ((Reason.REPLY_LOST, r"raftd: applied at revision \d+, reply gone"),),
    errors.INVALID_ARGUMENT: ((Reason.NOT_FOR_CLIENTS, r"a command of kind \d+ cannot be sent by clients"),),
}
"""By status code. The first pattern that matches the whole text counts, and its groups are the details."""
_AILMENTS: Final = {
    "has data that differ": "wrong_data",
    "has a disk that is full": "full_disk",
    "has a disk that hangs": "slow_disk",
    "cannot flush": "stuck_flush",
    "has a network path": "broken_path",
    "has a background task": "failing_duty",
    "lags behind": "lagging",
}


def reason_in(code: int, text: str) -> tuple[Reason | None, dict[str, str]]:
    """Return the reason and the details of a failure that has arrived without them."""
    for reason, pattern in _PATTERNS.get(code, ()):
        if found := re.fullmatch(pattern, text, re.DOTALL):
            return reason, found.groupdict()
    return None, {}


def kind_of_warning(text: str) -> WarningKind:
    """Return the kind of a warning in a report that names no kinds."""
    if text.startswith("certificates not reloaded"):
        return WarningKind.NOT_RELOADED
    return WarningKind.AUTHORITY_EXPIRES if text.startswith("authority") else WarningKind.RENEWAL_DUE


def name_of_ailment(text: str) -> str:
    """Return the name of an ailment that has arrived only in words; empty if it is not known."""
    return next((name for start, name in _AILMENTS.items() if text.startswith(start)), "")
