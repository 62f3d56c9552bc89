"""TLS on a connection's bytes, without I/O.

`ssl.SSLSocket` would make two system calls for each record that it reads, one for each that it writes, and a
failing one to learn that nothing more has arrived. Here one system call carries any number of records.

That costs two more copies of the data, and up to 44 kB for each connection.
"""

import ssl
from contextlib import suppress
from typing import Final

from raftd.shared.tls.host_names import check_server_name, indicated_name

_RECORD_BYTES: Final = 16 * 1024
"""The largest record. OpenSSL's memory buffers never shrink, so they get no more than this at a time."""


class TlsSession:
    """One side of a TLS connection: the client's if it has a `server_name`, and otherwise the server's."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._server_name = server_name
        indicated = server_name and indicated_name(server_name)
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_name is None, indicated)
        self._has_notified = False
        self.has_ended = False
        """True once the other side has closed the session, or a record was invalid."""
        self.failure: ssl.SSLError | None = None

    def peer_certificate(self) -> bytes:
        """Return the other side's certificate in PEM; empty if it has shown none."""
        der = self._ssl.getpeercert(binary_form=True)
        return ssl.DER_cert_to_PEM_cert(der).encode() if der else b""

    def continue_handshake(self, received: bytes | None) -> bool:
        """Process received bytes, which are empty at the end of the connection and None at its start. Return
        True if the handshake is complete. Raises ssl.SSLError. In each case `output` must be sent."""
        if received:
            self._incoming.write(received)
        elif received is not None:
            self._incoming.write_eof()
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        if self._server_name is not None:
            try:
                check_server_name(self._ssl, self._server_name)
            except ssl.SSLError:
                self.output()  # discards our last flight, so that the server's handshake fails too
                raise
        return True

    def close_notify(self) -> bytes:
        """End the sending side, and return the alert that says so; empty on later calls."""
        if not self._has_notified:
            self._has_notified = True
            with suppress(ssl.SSLError):  # it does not wait for the other side's alert
                self._ssl.unwrap()
        return self.output()

    def output(self) -> bytes:
        """Return the protocol's own messages that are waiting to be sent, such as an alert."""
        return self._outgoing.read()

    def encrypt(self, data: bytes) -> bytes:
        """Return the records that carry `data`. Raises ssl.SSLError after a failure."""
        records = []
        for start in range(0, len(data), _RECORD_BYTES):
            self._ssl.write(data[start : start + _RECORD_BYTES])
            records.append(self._outgoing.read())
        return b"".join(records)

    def decrypt(self, received: bytes) -> bytes:
        """Return the content of the records that `received` completes, up to the end of the session."""
        parts: list[bytes] = []
        for start in range(0, len(received), _RECORD_BYTES):
            if not self.has_ended:
                self._incoming.write(received[start : start + _RECORD_BYTES])
                self._read_into(parts)
        return b"".join(parts)

    def _read_into(self, parts: list[bytes]) -> None:
        try:
            while self._incoming.pending and not self.has_ended:
                parts.append(part := self._ssl.read(_RECORD_BYTES))
                self.has_ended = not part
        except ssl.SSLWantReadError:
            return  # the rest of a record is still in flight
        except ssl.SSLZeroReturnError:
            self.has_ended = True
        except ssl.SSLError as error:
            self.has_ended, self.failure = True, error
