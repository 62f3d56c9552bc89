"""proxyd's flags. Each can also be set in the environment (`PROXYD_…`) or the TOML file."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from proxyd.cluster.dial import address_of_url
from proxyd.cluster.nearest import AUTO, FOLLOWERS, NEAREST
from proxyd.config import MAX_ENDPOINTS
from raftd.serving.frontend.watch_options import notify_option
from raftd.serving.usage.options import audit_log_option, check_audit_log, slow_request_option
from raftd.shared.settings.configuration import (
    Guide,
    boolean,
    choice,
    host_port,
    listing,
    option,
    problem_of,
)
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.settings.networks import Networks, parse_networks
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tls.options import (
    CLIENT_PORT_TLS,
    CertificateFiles,
    TlsConfiguration,
    certificate_files,
    client_port_files,
    dialed_url_problems,
    file_option,
    metrics_url_problems,
    url_problems,
)

SERVER_TLS: Final = CLIENT_PORT_TLS
CLIENT_TLS: Final = ("cert", "key", "cacert")

_EXAMPLES: Final = """
# Serve a local node's cluster on port 5379, with a status page at http://127.0.0.1:5379/status
proxyd --endpoints 127.0.0.1:2379 --listen-addr 127.0.0.1:5379 &
clientctl --endpoints 127.0.0.1:5379 put greeting hello
"""
_GUIDE: Final = Guide(
    examples=_EXAMPLES,
    groups={
        "Common flags": "endpoints listen-addr config-file",
        "Requests": "read-from max-concurrent-streams watch-progress-notify-interval listen-http-addr",
        "Behind a load balancer": "proxy-protocol-networks siblings-dir",
        "Monitoring": "log-level listen-metrics-urls audit-log warning-unary-request-duration",
        "TLS for clients": "cert-file key-file trusted-ca-file client-cert-auth client-crl-file",
        "TLS to the nodes": "cacert cert key",
        "Security": """plaintext-networks host-whitelist page-may-change tls-min-version tls-max-version
            cipher-suites""",
    },
    synonyms=dict.fromkeys(("port", "host", "bind", "listen-client-urls"), "listen-addr"),
)


def node_address(value: str) -> str:
    """Parse HOST:PORT, with an optional http:// or https:// prefix, or a Unix socket's URL."""
    address = address_of_url(value)
    value = value.rstrip("/")
    return value if socket_path(value) else value.removesuffix(address) + host_port(address)


@dataclass(frozen=True, kw_only=True)
class ProxyConfiguration(TlsConfiguration):
    """The configuration of one proxyd."""

    guide: ClassVar = _GUIDE

    endpoints: tuple[str, ...] = option(
        "endpoints",
        listing(node_address),
        "Client addresses of the nodes, separated by commas; a subset is enough.",
        "HOST:PORT,…",
        is_never_empty=True,
    )
    listen_addr: str = option(
        "listen-addr",
        host_port,
        "Address to serve clients on. Port 0 picks a free port.",
        "HOST:PORT",
        default="127.0.0.1:2379",
        is_never_empty=True,
    )
    listen_http_addr: str = option(
        "listen-http-addr",
        host_port,
        "Address to serve etcd's JSON gateway on, over HTTP. Port 0 picks a free port.",
        "HOST:PORT",
        default="",
    )
    read_from: str = option(
        "read-from",
        choice(AUTO, NEAREST, FOLLOWERS),
        "Where to send reads and watches. followers uses the nearest followers. nearest also considers the "
        "leader. auto uses the leader only if every follower is 3 ms further away than it is.",
        default=AUTO,
    )
    proxy_protocol_networks: Networks = option(
        "proxy-protocol-networks",
        parse_networks,
        "Networks that load balancers connect from. Their connections to --listen-addr must begin with a "
        "PROXY header, which contains the client's address. Anyone on these networks can claim any address.",
        "CIDR,…",
        default=(),
    )
    siblings_dir: Path | None = option(
        "siblings-dir",
        lambda value: Path(value).absolute() if value else None,
        "A private directory that is shared by the proxies behind one load balancer on this machine. They "
        "use it to find each other, so that they can report combined status and keep their clients evenly "
        "spread.",
        "DIR",
        default=None,
    )
    notify_s: float = notify_option()
    slow_request_s: float = slow_request_option()
    audit_log: Path | None = audit_log_option()
    page_may_change: bool = option(
        "page-may-change",
        boolean,
        "Allow the /keys page to change keys while authentication is disabled.",
        default=False,
    )

    cert_file: Path | None = file_option("cert-file", "This proxy's certificate for clients; enables TLS.")
    key_file: Path | None = file_option("key-file", "Private key for --cert-file.")
    trusted_ca_file: Path | None = file_option("trusted-ca-file", "CA certificates for verifying clients.")
    client_cert_auth: bool = option(
        "client-cert-auth",
        boolean,
        "Use a client certificate's common name as the user name. "
        "--trusted-ca-file requires a certificate even without this flag.",
        default=False,
    )
    client_crl_file: Path | None = file_option("client-crl-file", "Certificate revocation lists for clients.")
    cert: Path | None = file_option(
        "cert", "This proxy's certificate for connecting to the nodes. It must have the proxy role."
    )
    key: Path | None = file_option("key", "Private key for --cert.")
    cacert: Path | None = file_option("cacert", "CA certificates for verifying the nodes.")

    @property
    def addresses(self) -> tuple[str, ...]:
        """The endpoints in the form for dialing: "host:port"."""
        return tuple(address_of_url(endpoint) for endpoint in self.endpoints)

    @property
    def own_urls(self) -> tuple[str, ...]:
        return tuple(f"http://{address}" for address in (self.listen_addr, self.listen_http_addr) if address)

    @property
    def server_certificates(self) -> CertificateFiles | None:
        """The certificates for serving clients; None for plaintext."""
        files = client_port_files(
            self.cert_file,
            self.key_file,
            self.trusted_ca_file,
            self.client_crl_file,
            client_cert_auth=self.client_cert_auth,
        )
        return self.restricted(files)

    @property
    def client_certificates(self) -> CertificateFiles | None:
        """The certificates for dialing nodes; None for plaintext."""
        files = certificate_files(CLIENT_TLS, self.cert, self.key, self.cacert)
        return self.restricted(files)

    def problems(self, invalid: Collection[str] = ()) -> Iterator[str]:
        yield from super().problems(invalid)
        if "listen-addr" not in invalid:
            yield from self._address_problems()
        yield from problem_of(lambda: check_audit_log(self.audit_log))
        yield from self._certificate_problems()

    def _address_problems(self) -> Iterator[str]:
        for address in self.addresses:
            if self.addresses.count(address) > 1:
                yield f"--endpoints lists {address} twice; list each node once"
            if address == self.listen_addr:
                yield f"--endpoints and --listen-addr are both {address}; a proxyd cannot be its own endpoint"
        if self.listen_http_addr == self.listen_addr and not self.listen_addr.endswith(":0"):
            yield f"--listen-http-addr and --listen-addr are both {self.listen_addr}; each needs its own port"
        if len(self.endpoints) > MAX_ENDPOINTS:
            yield (
                f"--endpoints lists {len(self.endpoints)} addresses, but at most {MAX_ENDPOINTS} are "
                "supported"
            )

    def _certificate_problems(self) -> Iterator[str]:
        yield from problem_of(lambda: self.server_certificates)
        yield from problem_of(lambda: self.client_certificates)
        serves_tls = any((self.cert_file, self.key_file, self.trusted_ca_file))
        if not serves_tls:
            urls = [f"http://{self.listen_addr}"]
            yield from url_problems(
                "listen-addr", urls, SERVER_TLS, self.plaintext_networks, has_certificates=False
            )
        yield from metrics_url_problems(self.listen_metrics_urls, has_certificates=serves_tls)
        is_exposed = self.listen_http_addr and not is_loopback(split_address(self.listen_http_addr)[0])
        if is_exposed and not self.plaintext_networks:
            yield (
                f"--listen-http-addr {self.listen_http_addr}: the gateway has no TLS, so it serves on "
                "loopback addresses only; use 127.0.0.1:PORT, or list the networks that you trust in "
                "--plaintext-networks"
            )
        dials_tls = any((self.cert, self.key, self.cacert))
        scheme = "https" if dials_tls else "http"
        urls = [endpoint if "://" in endpoint else f"{scheme}://{endpoint}" for endpoint in self.endpoints]
        yield from dialed_url_problems(
            "endpoints", urls, CLIENT_TLS, self.plaintext_networks, has_certificates=dials_tls
        )
