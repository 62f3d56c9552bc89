"""The versions of TLS and the cipher suites that a daemon allows, as etcd's flags set them.

Earlier releases accepted any value of these flags, so none stops a program. A value that cannot be obeyed is
logged, and errs on the strict side: at worst, only TLS 1.3 is left.
"""

import re
import ssl
from collections.abc import Iterator
from typing import Final, NamedTuple

TLS_1_2: Final = ssl.TLSVersion.TLSv1_2
TLS_1_3: Final = ssl.TLSVersion.TLSv1_3

_VERSION: Final = re.compile(r"(?:TLS)?V?1[._]?([0-3])")
_SUITE: Final = re.compile(
    r"TLS_(?P<exchange>ECDHE_RSA|ECDHE_ECDSA|RSA)_WITH_"
    r"(?:AES_(?P<bits>128|256)_(?P<mode>GCM_SHA256|GCM_SHA384|CBC_SHA|CBC_SHA256)|CHACHA20_POLY1305(_SHA256)?)"
)
_SUITES_OF_1_3: Final = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""As in etcd, these are always enabled with TLS 1.3."""
_ONLY_1_3: Final = "so only TLS 1.3 is allowed"


class Protocols(NamedTuple):
    """`ciphers` are OpenSSL's names of the suites for TLS 1.2; empty for Python's defaults."""

    oldest: ssl.TLSVersion = TLS_1_2
    newest: ssl.TLSVersion = TLS_1_3
    ciphers: tuple[str, ...] = ()

    def usable_with(self, *, is_rsa_key: bool) -> "Protocols":
        """Return these protocols, or TLS 1.3 alone if no allowed suite fits the server's key."""
        fits = not self.ciphers or any(("ECDSA" in cipher) != is_rsa_key for cipher in self.ciphers)
        return self if fits else self._replace(oldest=TLS_1_3, newest=TLS_1_3)


DEFAULT_PROTOCOLS: Final = Protocols()


def protocols_of(min_version: str, max_version: str, cipher_suites: str) -> tuple[Protocols, dict[str, str]]:
    """Return what the three flags allow, and for each flag that is not obeyed as given, the reason."""
    reasons = {}
    oldest, newest = _version(min_version or "TLS1.2"), _version(max_version or "TLS1.3")
    if oldest is None:
        oldest, reasons["tls-min-version"] = TLS_1_3, f"it is neither TLS1.2 nor TLS1.3, {_ONLY_1_3}"
    if newest is None:
        newest, reasons["tls-max-version"] = TLS_1_3, "it is neither TLS1.2 nor TLS1.3"
    suites = [suite for suite in re.split(r"[,\s]+", cipher_suites.upper()) if suite]
    ciphers = dict(_available(suites))
    if unknown := [suite for suite in suites if suite not in ciphers and suite not in _SUITES_OF_1_3]:
        reasons["cipher-suites"] = f"{', '.join(unknown)}: unknown, or too weak for OpenSSL"
    if suites and not ciphers:
        oldest = TLS_1_3
        if unknown:
            reasons["cipher-suites"] += f", {_ONLY_1_3}"
    oldest = max(oldest, TLS_1_2)
    if newest < oldest:
        newest, reasons["tls-max-version"] = oldest, "it would leave no version that may be used"
    return Protocols(oldest, newest, tuple(ciphers.values())), reasons


def _version(text: str) -> ssl.TLSVersion | None:
    found = _VERSION.fullmatch(text.strip().upper())
    return ssl.TLSVersion(TLS_1_3 - 3 + int(found[1])) if found else None


def _available(suites: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the standard name and OpenSSL's name of each suite for TLS 1.2 that OpenSSL has."""
    for suite in suites:
        if found := _SUITE.fullmatch(suite):
            exchange = "" if found["exchange"] == "RSA" else f"{found['exchange']}_"
            cipher = f"AES{found['bits']}_{found['mode']}" if found["bits"] else "CHACHA20_POLY1305"
            name = f"{exchange}{cipher}".replace("_CBC", "").replace("_", "-")
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers(name)
            except ssl.SSLError:
                continue
            yield suite, name
