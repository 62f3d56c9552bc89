"""A client's TLS settings: the certificate authorities that it trusts, and its own certificate.

The files are reloaded when they change, so a client can outlive its certificate. Without TLS, a client
connects to loopback addresses only, and to the plaintext networks that it is given.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

lazy import trio

from clientctl.arguments.endpoints import host_of, scheme_of
from raftd.shared.settings.networks import OUTSIDE_TEXT, Networks, may_dial, parse_networks
lazy from raftd.shared.settings.loopback import is_loopback
lazy from raftd.shared.tls.credentials import TlsCredentials
lazy from raftd.shared.tls.files import CertificateRefused, stamps_of
lazy from raftd.shared.tls.loader import incompatibilities_of_caller, load_caller

__all__ = ["Tls"]

_TLS_HINT = "give --cacert, --cert and --key; in Python tls=Tls(cacert, cert, key)"
_NETWORKS_HINT = "or name the networks that you trust with --plaintext-networks; in Python plaintext_networks"
_Stamp = tuple[int, ...]
"""Values from a file's status that change when the file does."""


@dataclass(frozen=True, slots=True)
class Tls:
    """Paths of PEM files: the CA bundle for verifying servers, and the client's certificate and key."""

    cacert: str = ""
    cert: str = ""
    key: str = ""

    def __bool__(self) -> bool:
        return bool(self.cacert or self.cert or self.key)


def check_transport(endpoints: Sequence[str], tls: Tls | None, networks: Networks = ()) -> None:
    """Raise ValueError if an endpoint's scheme contradicts `tls`, or if plaintext would leave this machine
    and the plaintext `networks`."""
    for endpoint in endpoints:
        scheme = scheme_of(endpoint)
        if tls and scheme == "http":
            raise ValueError(f"endpoint {endpoint!r} is plaintext, but certificates are given: use https://")
        if not tls and scheme == "https":
            raise ValueError(f"endpoint {endpoint!r} needs certificates: {_TLS_HINT}")
        if tls or is_loopback(host_of(endpoint)) or may_dial(networks, host_of(endpoint)):
            continue
        if networks:
            raise ValueError(f"endpoint {endpoint!r} {OUTSIDE_TEXT}: add its network, or {_TLS_HINT}")
        raise ValueError(
            f"endpoint {endpoint!r}: plaintext is for loopback addresses only: {_TLS_HINT}; {_NETWORKS_HINT}"
        )


def networks_of(value: Sequence[str]) -> Networks:
    """Parse a client's `plaintext_networks`. Raises ValueError."""
    try:
        return parse_networks(value)
    except ValueError as expected:
        raise ValueError(f"plaintext networks {value!r}: give {expected}") from None


def certificate_incompatibilities(tls: Tls) -> list[str]:
    """Return why raftd refuses the client's certificate although etcd accepts it."""
    if not tls.cert:
        return []

    try:
        return incompatibilities_of_caller(Path(tls.cacert) if tls.cacert else None, Path(tls.cert))
    except CertificateRefused:
        return []  # loading the credentials reports this error


class Credentials:
    """The credentials loaded from the files of `tls`. The constructor raises ValueError with a user-facing
    message."""

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        self._stamps = self._file_stamps()
        self._credentials = self._read()

    async def present(self) -> TlsCredentials:
        """Return the current credentials, reloading them if the files have changed.

        Invalid new files are ignored: the old credentials stay in use until servers reject them.
        """
        with suppress(ValueError, RuntimeError):  # RuntimeError: no thread can be started just now
            await trio.to_thread.run_sync(self._reload)
        return self._credentials

    def _reload(self) -> None:
        stamps = self._file_stamps()
        if stamps != self._stamps:
            self._credentials = self._read()
            self._stamps = stamps

    def _file_stamps(self) -> tuple[_Stamp | None, ...]:
        return stamps_of(Path(path) for path in (self._tls.cacert, self._tls.cert, self._tls.key) if path)

    def _read(self) -> TlsCredentials:
        tls = self._tls
        if bool(tls.cert) != bool(tls.key):
            raise ValueError("--cert and --key must be given together")
        try:
            return load_caller(
                Path(tls.cacert) if tls.cacert else None,
                Path(tls.cert) if tls.cert else None,
                Path(tls.key) if tls.key else None,
            )
        except CertificateRefused as refused:
            raise ValueError(str(refused)) from None
