"""A daemon's certificate flags, named as in etcd, and the rules for combining them. Shared by raftd and
proxyd.

The scheme of a URL says whether it uses TLS. Plaintext is allowed only on loopback, and on the networks in
--plaintext-networks.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftd.shared.settings.configuration import Configuration, option, path
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.settings.networks import Networks, may_dial, parse_networks
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tls.protocols import DEFAULT_PROTOCOLS, Protocols, protocols_of, suite_names, tls_version

CLIENT_PORT_TLS: Final = ("cert-file", "key-file", "trusted-ca-file")
_HOW_TO_MAKE: Final = "(clientctl certs init creates the certificates)"


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The paths of a certificate, its key, the CAs that verify the other side, and their revocation
    lists. `flags` are the option names of the first three. Without `ca_file`, the other side needs no
    certificate."""

    certificate: Path
    key: Path
    ca_file: Path | None
    revoked: Path | None
    flags: tuple[str, str, str]
    protocols: Protocols = DEFAULT_PROTOCOLS

    @property
    def all(self) -> tuple[Path, ...]:
        files = (self.certificate, self.key, self.ca_file, self.revoked)
        return tuple(file for file in files if file is not None)


@dataclass(frozen=True, kw_only=True)
class TlsConfiguration(Configuration):
    """The options that apply to all connections of a daemon, in both directions."""

    plaintext_networks: Networks = option(
        "plaintext-networks",
        parse_networks,
        "Allow plaintext traffic to and from these networks, in addition to loopback. private means all "
        "private address ranges. Anyone on these networks can read the traffic and impersonate a member. "
        "While authentication is disabled, they can also use TLS without a client certificate.",
        "CIDR,…",
        default=(),
    )
    tls_min_version: str = option(
        "tls-min-version",
        tls_version,
        "The minimum TLS version: TLS1.2 or TLS1.3.",
        default="TLS1.2",
    )
    tls_max_version: str = option(
        "tls-max-version",
        tls_version,
        "The maximum TLS version: TLS1.2 or TLS1.3.",
        default="TLS1.3",
    )
    cipher_suites: tuple[str, ...] = option(
        "cipher-suites",
        suite_names,
        "The cipher suites to allow with TLS 1.2, such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256. Default: "
        "Python's cipher suites.",
        "SUITE,…",
        default=(),
    )

    @property
    def allowed_hosts(self) -> tuple[str, ...]:
        """The host names that plain HTTP requests may use. With plaintext networks, they include our own."""
        urls = self.own_urls if self.plaintext_networks else ()
        return (*self.host_whitelist, *(urlsplit(url).hostname or "" for url in urls if not socket_path(url)))

    @property
    def own_urls(self) -> Sequence[str]:
        """The URLs under which others know this daemon."""
        return ()

    def restricted(self, files: CertificateFiles | None) -> CertificateFiles | None:
        """Return `files` with the protocols that these options allow."""
        protocols, _ = protocols_of(self.tls_min_version, self.tls_max_version, self.cipher_suites)
        return files and replace(files, protocols=protocols)

    def not_obeyed(self) -> dict[str, str]:
        _, weak_suites = protocols_of(self.tls_min_version, self.tls_max_version, self.cipher_suites)
        return {"cipher-suites": f"{', '.join(weak_suites)}: too weak for OpenSSL"} if weak_suites else {}

    def problems(self, invalid: Collection[str] = ()) -> Iterator[str]:
        protocols, _ = protocols_of(self.tls_min_version, self.tls_max_version, self.cipher_suites)
        if protocols.newest < protocols.oldest:
            yield (
                "--tls-max-version excludes everything that --tls-min-version and --cipher-suites allow; "
                "raise it"
            )


def file_option(flag: str, about: str) -> Path | None:
    """Declare an option whose value is a file name."""
    return option(flag, path, about, "FILE", default=None)


def certificate_files(
    flags: tuple[str, str, str],
    certificate: Path | None,
    key: Path | None,
    ca_file: Path | None,
    revoked: Path | None = None,
    *,
    revoked_flag: str = "",
) -> CertificateFiles | None:
    """Return the three files, or None if none is given. Raises ConfigurationError if only some are."""
    if certificate is not None and key is not None and ca_file is not None:
        return CertificateFiles(certificate, key, ca_file, revoked, flags)
    missing_flags = [
        flag for flag, file in zip(flags, (certificate, key, ca_file), strict=True) if file is None
    ]
    if len(missing_flags) < len(flags):
        given_flag = next(flag for flag in flags if flag not in missing_flags)
        raise ConfigurationError(
            f"--{given_flag} is given without --{' and --'.join(missing_flags)}; TLS needs all three"
        )
    if revoked is not None:
        raise ConfigurationError(
            f"--{revoked_flag} is given without --{' and --'.join(missing_flags)}; specify all of them"
        )
    return None


def client_port_files(
    certificate: Path | None,
    key: Path | None,
    ca_file: Path | None,
    revoked: Path | None,
    *,
    client_cert_auth: bool,
) -> CertificateFiles | None:
    """Return the files of a client port, or None if none is given. The certificate and key suffice, unless an
    option about client certificates is given. Raises ConfigurationError."""
    if certificate and key and not ca_file and not revoked and not client_cert_auth:
        return CertificateFiles(certificate, key, None, None, CLIENT_PORT_TLS)
    return certificate_files(
        CLIENT_PORT_TLS, certificate, key, ca_file, revoked, revoked_flag="client-crl-file"
    )


def is_secure(url: str) -> bool:
    """True if the URL uses TLS."""
    return url.startswith(("https://", "unixs://"))


def url_problems(
    flag: str,
    urls: Sequence[str],
    needed: tuple[str, ...],
    networks: Networks = (),
    *,
    has_certificates: bool,
) -> Iterator[str]:
    """Yield a line for the https URLs if there are no certificates, and one for the http URLs beyond loopback
    if there are no plaintext `networks`. `needed` are the flags that supply certificates."""
    needed_flags = ", ".join(f"--{name}" for name in needed)
    if not has_certificates and (secure_urls := ",".join(filter(is_secure, urls))):
        yield f"--{flag} has {secure_urls}, which needs certificates; specify {needed_flags} {_HOW_TO_MAKE}"
    if not networks and (exposed_urls := _exposed_plaintext_urls(urls)):
        remedy = f"use {_as_secure_urls(exposed_urls)}"
        if not has_certificates:
            remedy = f"specify {needed_flags} and an https:// address {_HOW_TO_MAKE}"
        yield (
            f"--{flag} has {','.join(exposed_urls)}: plaintext is for loopback addresses only; {remedy}, "
            "or list the networks that you trust in --plaintext-networks"
        )


def dialed_url_problems(
    flag: str,
    urls: Sequence[str],
    needed: tuple[str, ...],
    networks: Networks = (),
    *,
    has_certificates: bool,
) -> Iterator[str]:
    """Like `url_problems`, for URLs that are all dialed in the same way: with TLS if there are certificates,
    and otherwise in plaintext."""
    if not has_certificates:
        yield from url_problems(flag, urls, needed, networks, has_certificates=False)
        yield from outside_url_problems(flag, urls, networks)
    elif plaintext := [url for url in urls if not is_secure(url)]:
        secure_urls = _as_secure_urls(plaintext)
        yield f"--{flag} has {','.join(plaintext)}, but --{needed[0]} is given; use {secure_urls}"


def outside_url_problems(flag: str, urls: Sequence[str], networks: Networks) -> Iterator[str]:
    """Yield a line for the http URLs whose IP addresses are outside the plaintext `networks`, if any networks
    are given."""
    outside = [
        url for url in _exposed_plaintext_urls(urls) if not may_dial(networks, urlsplit(url).hostname or "")
    ]
    if networks and outside:
        yield f"--{flag} has {','.join(outside)}, which is not in --plaintext-networks; correct one of them"


def _exposed_plaintext_urls(urls: Iterable[str]) -> list[str]:
    return [url for url in urls if not is_secure(url) and not is_local(url)]


def is_local(url: str) -> bool:
    """True if only this machine can reach the URL."""
    return bool(socket_path(url)) or is_loopback(urlsplit(url).hostname or "")


def _as_secure_urls(urls: Iterable[str]) -> str:
    return ",".join(url.replace("://", "s://", 1) for url in urls)


def metrics_url_problems(urls: Iterable[str], *, has_certificates: bool) -> Iterator[str]:
    """Yield a line for each https URL if the client port has no certificates. Plaintext is allowed on any
    address, because metrics and health checks expose no keys."""
    for url in urls:
        if is_secure(url) and not has_certificates:
            yield (
                f"--listen-metrics-urls has {url}: client TLS key/cert (--cert-file, --key-file) must be "
                "provided for metrics secure url"  # etcd's wording
            )
