"""Tests a program's credentials with in-memory handshakes against themselves, before they are used."""

import ssl
from typing import Final, NamedTuple

from raftd.shared.tls.contexts import client_context, server_context, unverifying_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.handshake_errors import explained

FLIGHTS_MAX: Final = 4
"""A handshake is complete after each side has sent at most this many flights of messages."""


class Distrust(NamedTuple):
    """Why a peer that trusts the same CAs would reject the certificate; empty if such a peer accepts it. A
    rejection need not be a fault, because the real peers may trust other CAs."""

    as_server: str = ""
    as_client: str = ""


def try_credentials(credentials: TlsCredentials) -> Distrust:
    """Build the contexts that connections will use, and do handshakes with them. Raises ssl.SSLError if the
    certificate and its key cannot be used at all."""
    server = server_context(credentials)
    client_error, server_error = _handshake(unverifying_context(credentials), server)
    is_distrusted = isinstance(server_error, ssl.SSLCertVerificationError)
    if not is_distrusted and (error := server_error or client_error):
        raise error
    if credentials.ca_bundle is None:
        return Distrust()
    client_error, _ = _handshake(client_context(credentials), server)
    return Distrust(_reason(client_error), _reason(server_error))


def _reason(error: ssl.SSLError | None) -> str:
    return explained(error) if isinstance(error, ssl.SSLCertVerificationError) else ""


def _handshake(client: ssl.SSLContext, server: ssl.SSLContext) -> list[ssl.SSLError | None]:
    """Return the error of each side."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
    # The client and the server take turns. SSLWantReadError marks a side that has not finished.
    errors: list[ssl.SSLError | None] = [ssl.SSLWantReadError(), ssl.SSLWantReadError()]
    for number in (0, 1) * FLIGHTS_MAX:
        if isinstance(errors[number], ssl.SSLWantReadError):
            try:
                sides[number].do_handshake()
                errors[number] = None
            except ssl.SSLError as error:
                errors[number] = error
    return errors
