"""Builds Python's SSL contexts for HTTP/2 servers and clients."""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Final
lazy import ctypes
lazy import tempfile

from raftd.shared.systems import IS_WINDOWS
from raftd.shared.tls.credentials import TlsCredentials

_MFD_CLOEXEC: Final = 1


@lru_cache(maxsize=16)
def server_context(credentials: TlsCredentials, serves_http2: bool = True) -> ssl.SSLContext:
    """Return a server's context. It requires a client certificate if the credentials have CAs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_NONE if credentials.ca_bundle is None else ssl.CERT_REQUIRED
    # Load balancers offer both protocols and need h2 for gRPC; either works for JSON.
    context.set_alpn_protocols(["h2", "http/1.1"] if serves_http2 else ["http/1.1"])
    return _configured(context, credentials)


@lru_cache(maxsize=16)
def client_context(credentials: TlsCredentials, protocol: str = "h2") -> ssl.SSLContext:
    """Return a client's context. It verifies the server's chain. After the handshake, the caller must verify
    the server's name with `raftd.shared.tls.host_names.check_server_name`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    if credentials.ca_bundle is None:
        context.load_default_certs()
    context.set_alpn_protocols([protocol])
    return _configured(context, credentials)


def unverifying_context(credentials: TlsCredentials) -> ssl.SSLContext:
    """Return a client's context that accepts any server. Only for a program's handshake with itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return _configured(context, credentials)


def _configured(context: ssl.SSLContext, credentials: TlsCredentials) -> ssl.SSLContext:
    protocols = credentials.protocols
    context.minimum_version, context.maximum_version = protocols.oldest, protocols.newest
    if protocols.ciphers:
        context.set_ciphers(":".join(protocols.ciphers))
    # As in Go, a chain may end at any trusted certificate, even if that is not a root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if credentials.ca_bundle is not None:
        context.load_verify_locations(cadata=credentials.ca_bundle.decode())
    if credentials.chain is not None and credentials.key is not None:
        with _as_file(credentials.key + b"\n" + credentials.chain) as path:
            context.load_cert_chain(path)
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a temporary path with this content, for a library that accepts only files. The file is in memory
    if possible, and otherwise readable only by its owner."""
    if not IS_WINDOWS and os.path.exists("/proc/self/fd"):
        # The Python that is bundled with a release lacks `os.memfd_create`.
        descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"certificate", _MFD_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        with open(descriptor, "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        # Not a NamedTemporaryFile, which Windows would not let the library open.
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "certificate.pem")
            path.touch(0o600)
            path.write_bytes(content)
            yield str(path)
