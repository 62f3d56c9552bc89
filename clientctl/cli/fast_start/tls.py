"""TLS for the fast start, with the full client's checks of files and servers.

That also parses the certificates, but only to explain what OpenSSL or the server would refuse anyway.
"""

import socket
import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.files import CertificateRefused, read_key, read_pem
from raftd.shared.tls.host_names import check_server_name, indicated_name
from raftd.shared.tls.pem import CERTIFICATE

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings


def context_of(settings: "Settings") -> ssl.SSLContext:
    """Raises ValueError or OSError for files that cannot be used."""
    if bool(settings.cert) != bool(settings.key):
        raise ValueError("a certificate needs its key")
    try:
        credentials = TlsCredentials(
            chain=read_pem(Path(settings.cert), CERTIFICATE) if settings.cert else None,
            key=read_key(Path(settings.key)) if settings.key else None,
            authorities=read_pem(Path(settings.cacert), CERTIFICATE) if settings.cacert else None,
        )
    except CertificateRefused as refused:
        raise ValueError(str(refused)) from None
    return client_context(credentials)


def handshake(context: ssl.SSLContext, connected: socket.socket, host: str) -> ssl.SSLSocket:
    """Raises OSError, after closing the socket, unless the server is `host`."""
    secured = context.wrap_socket(connected, server_hostname=indicated_name(host))
    try:
        check_server_name(secured, host)
    except ssl.SSLError:
        secured.close()
        raise
    return secured
