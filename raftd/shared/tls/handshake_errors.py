"""Explains failed TLS handshakes."""

import ssl
from typing import Final

from raftd.shared.errors import PERMISSION_DENIED, UNAUTHENTICATED, Status
from raftd.shared.reasons import HANDSHAKE_REASONS, Reason

_WORDS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the other side did not present a certificate",
    "WRONG_VERSION_NUMBER": "the other side does not speak TLS",
    "HTTP_REQUEST": "the other side does not speak TLS",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other side says that our certificate has expired",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not trust the CA that signed our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the other side says that our certificate lacks a key usage",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the two sides have no TLS version in common",
    "UNSUPPORTED_PROTOCOL": "the two sides have no TLS version in common",
}
_CERT_HAS_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""
_KEY_ID_ADVICE: Final = "if it was signed by a trusted CA, reissue it with authorityKeyIdentifier"
_ADVICE: Final = {
    "certificate signature failure": _KEY_ID_ADVICE,
    "self-signed certificate": _KEY_ID_ADVICE,
    "unsupported certificate purpose": "it needs digitalSignature, and clientAuth or serverAuth",
    "unsuitable certificate purpose": "it needs digitalSignature, and clientAuth or serverAuth",
}
"""Advice for the errors with which OpenSSL refuses some certificates that etcd accepts."""


def is_refusal(status: Status) -> bool:
    """True if a call failed because either side rejected the other's certificate."""
    return status.code in (UNAUTHENTICATED, PERMISSION_DENIED) or status.reason in HANDSHAKE_REASONS


def reason_of(error: ssl.SSLError) -> Reason:
    """Return the reason for a call whose handshake has failed with this error."""
    lacks_certificate = error.reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED"
    return Reason.CERTIFICATE_REQUIRED if lacks_certificate else Reason.HANDSHAKE_FAILED


def details_of(error: ssl.SSLError) -> dict[str, str]:
    """Return the details for a call whose handshake has failed with this error."""
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _CERT_HAS_EXPIRED:
        return {"expired": "server"}
    return {"expired": "client"} if error.reason == "SSLV3_ALERT_CERTIFICATE_EXPIRED" else {}


def explained(error: ssl.SSLError) -> str:
    """Return a readable reason for an SSL error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = _ADVICE.get(error.verify_message)
        return f"{error.verify_message} ({advice})" if advice else error.verify_message
    name = error.reason or ""
    return _WORDS.get(name) or name.replace("_", " ").lower() or str(error)
