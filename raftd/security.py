"""A node's certificates, and the access control of its client port and its peer port.

Plaintext is restricted to loopback by `raftd.options.rules`, or else to --plaintext-networks by the guards
and by `dial`.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial

from raftd.options import NodeConfiguration
from raftd.serving.tls.access_control import Guard
from raftd.serving.tls.daemon_certificates import DaemonCertificates
from raftd.serving.tls.etcd_peers import PeerRules
from raftd.shared.settings.configuration import problem_of
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.identity import CLIENT_ROLES, Identity, Role
from raftd.shared.tls.loader import Usage
from raftd.shared.tls.reloader import Certificates
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.options import CLIENT_OPTIONS, ClientOptions


class Security(DaemonCertificates):
    """Holds the node's certificates and guards. `clients` and `peers` guard the two ports, and
    `plaintext_clients` guards the client URLs without TLS. The constructor reads files, and raises
    CertificateRefused."""

    def __init__(self, configuration: NodeConfiguration) -> None:
        token = configuration.initial_cluster_token
        self._client, calling, self._peer = (load() for load in _loaders(configuration))
        self._calling = calling or self._peer
        networks = self._networks = configuration.plaintext_networks
        super().__init__(
            networks,
            certificate_expires_s=self._client,
            peer_certificate_expires_s=self._peer,
            peer_client_certificate_expires_s=calling,
        )
        self.clients = Guard(
            "clients",
            self._client,
            (*CLIENT_ROLES, Role.PROXY),
            self.refusals,
            cluster=token,
            names_users=configuration.client_cert_auth,
            networks=networks,
        )
        self.plaintext_clients = Guard("clients", None, (), self.refusals, networks=networks)
        rules = PeerRules(
            configuration.peer_allowed_names,
            configuration.peer_allowed_hostnames,
            checks_address=not configuration.peer_skips_address_check,
        )
        has_raftd_identity = self._peer is not None and self._peer.material.identity is not None
        if has_raftd_identity and (rules.common_names or rules.hostnames):
            raise CertificateRefused(
                f"{configuration.peer_cert_file} has a raftd identity, which determines who may connect; "
                "remove --peer-cert-allowed-cn and --peer-cert-allowed-hostname"
            )
        self.peers = Guard(
            "peers",
            self._peer,
            (Role.NODE,),
            self.refusals,
            cluster=token,
            peer_rules=rules,
            networks=networks,
        )

    def dial(
        self, address: str, *, options: ClientOptions = CLIENT_OPTIONS, isolated: bool = False
    ) -> AbstractAsyncContextManager[Channel]:
        """Connect to a member, using the current certificates."""
        credentials = None if self._calling is None else self._calling.credentials
        options = options._replace(plaintext_networks=self._networks)
        return connect(address, credentials=credentials, options=options, isolated=isolated)


def certificate_problems(configuration: NodeConfiguration) -> Iterator[str]:
    """Yield a line for each set of certificate files that cannot be used. Blocks."""
    for load in _loaders(configuration):
        yield from problem_of(load)


def _loaders(node: NodeConfiguration) -> tuple[Callable[[], Certificates | None], ...]:
    """Return the functions that load the certificates for clients, for calling peers and for serving them."""

    def rejection_reason(identity: Identity) -> str:
        if identity.role is not Role.NODE or identity.name != node.name:
            return f"but this is node {node.name}; use its own certificate"
        if identity.cluster != node.initial_cluster_token:
            return f"but --initial-cluster-token is {node.initial_cluster_token}; correct one of them"
        return ""

    load = partial(Certificates.given, rejection_reason=rejection_reason, needs_identity=False)
    peer_usages = [Usage.SERVING] if node.peer_client_cert_file else [Usage.SERVING, Usage.CALLING]
    return (
        lambda: load(node.client_certificates, [Usage.SERVING]),
        lambda: load(node.peer_client_certificates, [Usage.CALLING]),
        lambda: load(node.peer_certificates, peer_usages),
    )
