"""Explains failed TLS handshakes."""

import ssl
from typing import Final

from raftd.shared.errors import PERMISSION_DENIED, UNAUTHENTICATED, Status

FAILED: Final = "TLS handshake failed: "

_WORDS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the other side showed no certificate",
    "WRONG_VERSION_NUMBER": "the other side does not speak TLS",
    "HTTP_REQUEST": "the other side does not speak TLS",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other side says that our certificate has expired",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not know our certificate's authority",
}


def is_refusal(status: Status) -> bool:
    """True if a call failed because either side rejected the other's certificate."""
    return status.code in (UNAUTHENTICATED, PERMISSION_DENIED) or FAILED in status.text


def explained(error: ssl.SSLError) -> str:
    """Return a readable reason for an SSL error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    name = error.reason or ""
    return _WORDS.get(name) or name.replace("_", " ").lower() or str(error)
