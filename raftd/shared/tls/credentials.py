"""The credentials of one side of a TLS connection."""

from typing import NamedTuple

from raftd.shared.tls.protocols import DEFAULT_PROTOCOLS, Protocols


class TlsCredentials(NamedTuple):
    """In PEM: a certificate `chain`, its `key`, and the `ca_bundle` that verifies the other side.

    Without `chain` and `key`, a client presents no certificate. Without `ca_bundle`, a client uses the
    system's CAs, and a server requests no client certificate.
    """

    chain: bytes | None = None
    key: bytes | None = None
    ca_bundle: bytes | None = None
    protocols: Protocols = DEFAULT_PROTOCOLS
