"""Creates the certificates of a local cluster in its directory, and the flags that use them."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from clientctl.tls import Tls
from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.certificates.issuing import CERTIFICATE_DAYS, CertificateDirectory, Holder
from raftd.shared.tls.identity import Role

ADMIN = "bench"
CLIENT = "client"


def make_certificates(
    directory: Path, cluster: str, nodes: Mapping[str, Sequence[str]], proxies: Mapping[str, Sequence[str]]
) -> None:
    """Create certificates for the nodes and proxies, given as hosts by name, and for `ADMIN` and `CLIENT`.
    Existing ones are renewed if they are due."""
    holders = [
        *(Holder(name, Role.NODE, tuple(hosts)) for name, hosts in nodes.items()),
        *(Holder(name, Role.PROXY, tuple(hosts)) for name, hosts in proxies.items()),
        Holder(ADMIN, Role.ADMIN),
        Holder(CLIENT, Role.CLIENT),
    ]
    certificates = CertificateDirectory(certificates_of(directory))
    try:
        certificates.init(cluster, holders, CERTIFICATE_DAYS)
    except CertificatesRefused:
        # The directory has certificates from an earlier run.
        certificates.renew([], CERTIFICATE_DAYS)


def certificates_of(directory: Path) -> Path:
    return directory / "certificates"


def client_tls(directory: Path, name: str = ADMIN) -> Tls:
    folder = certificates_of(directory) / name
    return Tls(str(folder / "server-ca.crt"), str(folder / "client.crt"), str(folder / "client.key"))


def node_flags(directory: Path, name: str) -> tuple[str, ...]:
    folder = certificates_of(directory) / name
    return (
        *("--cert-file", f"{folder}/server.crt", "--key-file", f"{folder}/server.key"),
        *("--trusted-ca-file", f"{folder}/client-ca.crt", "--client-crl-file", f"{folder}/client.crl"),
        *("--peer-cert-file", f"{folder}/peer.crt", "--peer-key-file", f"{folder}/peer.key"),
        *("--peer-trusted-ca-file", f"{folder}/peer-ca.crt", "--peer-crl-file", f"{folder}/peer.crl"),
    )


def proxy_flags(directory: Path, name: str) -> tuple[str, ...]:
    folder = certificates_of(directory) / name
    return (
        *("--cert-file", f"{folder}/server.crt", "--key-file", f"{folder}/server.key"),
        *("--trusted-ca-file", f"{folder}/client-ca.crt", "--client-crl-file", f"{folder}/client.crl"),
        *("--cert", f"{folder}/client.crt", "--key", f"{folder}/client.key"),
        *("--cacert", f"{folder}/server-ca.crt"),
    )
