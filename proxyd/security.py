"""A proxy's certificates, for serving clients and for calling nodes, and the access control of its port.

Without certificates, everything is plaintext and restricted to loopback by `proxyd.options`, or else to
--plaintext-networks by the guards and by `dial`.
"""

from contextlib import AbstractAsyncContextManager

from proxyd.options import ProxyConfiguration
from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.daemon_certificates import DaemonCertificates
from raftd.shared.lineage import CLUSTER_METADATA
from raftd.shared.metadata import PROXY_METADATA
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.identity import CLIENT_ROLES, Identity, Role
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.reloader import Certificates
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.options import LINK_OPTIONS


class Security(DaemonCertificates):
    """The proxy's certificates and access guards. `clients` guards the port, and `plaintext_clients` that of
    --listen-http-addr. The constructor reads files and raises CertificateRefused."""

    def __init__(self, configuration: ProxyConfiguration) -> None:
        self.serving = Certificates.given(
            configuration.server_certificates, [Usage.SERVING], _rejection_reason, needs_identity=False
        )
        self._calling = Certificates.given(
            configuration.client_certificates, [Usage.CALLING], _rejection_reason
        )
        served = None if self.serving is None else self.serving.material.identity
        called = None if self._calling is None else self._calling.material.identity
        if served is not None and called is not None and served != called:
            raise CertificateRefused(
                f"--cert-file is for {served} and --cert for {called}; both must belong to the same proxy"
            )
        networks = configuration.plaintext_networks
        self._link_options = LINK_OPTIONS._replace(plaintext_networks=networks)
        super().__init__(
            networks, certificate_expires_s=self.serving, client_certificate_expires_s=self._calling
        )
        self.clients = Guard(
            "clients",
            self.serving,
            CLIENT_ROLES,
            self.refusals,
            cluster="" if called is None else called.cluster,
            names_users=configuration.client_cert_auth,
            networks=networks,
        )
        self.plaintext_clients = Guard("clients", None, (), self.refusals, networks=networks)

    @property
    def forwards(self) -> bool:
        """True if the proxy can forward a caller's identity, which nodes trust because of the proxy's
        certificate."""
        return self._calling is not None

    def dial(self, address: str, cluster_id: int = 0) -> AbstractAsyncContextManager[Channel]:
        """Open a dedicated connection to a node, so that one link's bulk traffic never delays another link's
        heartbeats. With `cluster_id`, a node of another lineage refuses sessions and watches on it."""
        credentials = None if self._calling is None else self._calling.credentials
        return connect(
            address,
            credentials=credentials,
            options=self._link_options,
            isolated=True,
            metadata={PROXY_METADATA: "true", **({CLUSTER_METADATA: str(cluster_id)} if cluster_id else {})},
        )


def _rejection_reason(identity: Identity) -> str:
    return "" if identity.role is Role.PROXY else "but this is a proxy; use a proxy certificate"
