"""TLS for the fast start, a command's first attempt without Trio. It checks files and servers as the full
client does.

The full client also parses the certificates, but only to explain what OpenSSL or raftd would reject anyway.
"""

import selectors
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.files import CertificateRefused, read_key, read_pem
from raftd.shared.tls.host_names import check_server_name, indicated_name
from raftd.shared.tls.pem import CERTIFICATE
lazy from clientctl.cli.settings import Settings


def context_of(settings: Settings) -> ssl.SSLContext:
    """Return the TLS context for these settings. Raises ValueError or OSError for files that cannot be
    used."""
    if bool(settings.cert) != bool(settings.key):
        raise ValueError("a certificate needs its key")
    try:
        credentials = TlsCredentials(
            chain=read_pem(Path(settings.cert), CERTIFICATE) if settings.cert else None,
            key=read_key(Path(settings.key)) if settings.key else None,
            ca_bundle=read_pem(Path(settings.cacert), CERTIFICATE) if settings.cacert else None,
        )
    except CertificateRefused as refused:
        raise ValueError(str(refused)) from None
    return client_context(credentials)


def wrapped(context: ssl.SSLContext, connected: socket.socket, host: str) -> ssl.SSLSocket:
    """Return the socket that replaces `connected`, and is ready for `handshake`."""
    name = indicated_name(host)
    # Pass an ASCII name as bytes, because a str would load the IDNA codec, which slows the start.
    encoded = name.encode() if name and name.isascii() else name
    return context.wrap_socket(connected, server_hostname=encoded, do_handshake_on_connect=False)


def handshake(secured: ssl.SSLSocket, host: str) -> Iterator[tuple[socket.socket, int]]:
    """Perform the TLS handshake, and yield each socket event to wait for. Raises OSError unless the server is
    `host`."""
    while True:
        try:
            secured.do_handshake()
            break
        except ssl.SSLWantReadError:
            yield secured, selectors.EVENT_READ
        except ssl.SSLWantWriteError:
            yield secured, selectors.EVENT_WRITE
    check_server_name(secured, host)


def is_of_raftd(secured: ssl.SSLSocket) -> bool:
    """True if the server's certificate has a raftd identity. A raftd whose certificate is from another CA may
    lack that identity."""
    return b"raftd://" in (secured.getpeercert(binary_form=True) or b"")
