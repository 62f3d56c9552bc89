"""The versions of TLS and the cipher suites that a daemon allows, as etcd's flags set them."""

import re
import ssl
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

TLS_1_2: Final = ssl.TLSVersion.TLSv1_2
TLS_1_3: Final = ssl.TLSVersion.TLSv1_3

_VERSIONS: Final = {"TLS1.2": TLS_1_2, "TLS1.3": TLS_1_3}
_SUITE: Final = re.compile(
    r"TLS_(?P<exchange>ECDHE_RSA|ECDHE_ECDSA|RSA)_WITH_"
    r"(?:AES_(?P<bits>128|256)_(?P<mode>GCM_SHA256|GCM_SHA384|CBC_SHA|CBC_SHA256)|CHACHA20_POLY1305(_SHA256)?)"
)
_SUITES_OF_1_3: Final = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""As in etcd, these are always enabled with TLS 1.3."""
_WEAK_SUITE: Final = re.compile(r"TLS_(ECDHE_RSA|ECDHE_ECDSA|RSA)_WITH_(RC4_128|3DES_EDE_CBC)_SHA")
"""Matches the weak suites, which etcd accepts too."""


class Protocols(NamedTuple):
    """The allowed versions and suites. `ciphers` are OpenSSL's names of the suites for TLS 1.2; empty for
    Python's defaults."""

    oldest: ssl.TLSVersion = TLS_1_2
    newest: ssl.TLSVersion = TLS_1_3
    ciphers: tuple[str, ...] = ()

    def usable_with(self, *, is_rsa_key: bool) -> Protocols:
        """Return these protocols, or TLS 1.3 alone if no allowed suite fits the server's key."""
        fits = not self.ciphers or any(("ECDSA" in cipher) != is_rsa_key for cipher in self.ciphers)
        return self if fits else self._replace(oldest=TLS_1_3, newest=TLS_1_3)


DEFAULT_PROTOCOLS: Final = Protocols()


def tls_version(value: str) -> str:
    """Parse --tls-min-version or --tls-max-version. As in etcd, an empty one is the default."""
    if value and value.upper() not in _VERSIONS:
        raise ValueError(" or ".join(_VERSIONS))
    return value.upper()


def suite_names(value: str) -> tuple[str, ...]:
    """Parse --cipher-suites."""
    suites = tuple(value.upper().replace(",", " ").split())
    for suite in suites:
        if not (suite in _SUITES_OF_1_3 or _SUITE.fullmatch(suite) or _WEAK_SUITE.fullmatch(suite)):
            raise ValueError(f"cipher suite names as used by etcd; {suite} is not one")
    return suites


def protocols_of(min_version: str, max_version: str, suites: Sequence[str]) -> tuple[Protocols, list[str]]:
    """Return what the three flags allow, which may be no version at all, and the suites that OpenSSL
    lacks."""
    ciphers = dict(_available(suites))
    oldest = TLS_1_3 if suites and not ciphers else _VERSIONS.get(min_version, TLS_1_2)
    lacking = [suite for suite in suites if suite not in ciphers and suite not in _SUITES_OF_1_3]
    return Protocols(oldest, _VERSIONS.get(max_version, TLS_1_3), tuple(ciphers.values())), lacking


def _available(suites: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the standard name and OpenSSL's name of each suite for TLS 1.2 that OpenSSL has."""
    for suite in suites:
        if match := _SUITE.fullmatch(suite):
            exchange = "" if match["exchange"] == "RSA" else f"{match['exchange']}_"
            cipher = f"AES{match['bits']}_{match['mode']}" if match["bits"] else "CHACHA20_POLY1305"
            name = f"{exchange}{cipher}".replace("_CBC", "").replace("_", "-")
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers(name)
            except ssl.SSLError:
                continue
            yield suite, name
