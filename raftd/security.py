"""A node's certificates, and the access control of its client port and its peer port.

Without certificates, both ports are plaintext and restricted to loopback; `raftd.options` enforces that.
"""

from contextlib import AbstractAsyncContextManager

from raftd.options import NodeConfiguration
from raftd.shared.tls.access_control import Guard
from raftd.shared.tls.daemon_certificates import DaemonCertificates
from raftd.shared.tls.etcd_peers import PeerRules
from raftd.shared.tls.identity import CLIENT_ROLES, Identity, Role
from raftd.shared.tls.loader import CertificateRefused, Usage
from raftd.shared.tls.reloader import Certificates
from raftd.shared.transport.client.channel import Channel, connect
from raftd.shared.transport.options import CLIENT_OPTIONS, ClientOptions


class Security(DaemonCertificates):
    """`clients` and `peers` guard the two ports. The constructor reads files, and raises
    CertificateRefused."""

    def __init__(self, configuration: NodeConfiguration) -> None:
        name, token = configuration.name, configuration.initial_cluster_token

        def objection(identity: Identity) -> str:
            if identity.role is not Role.NODE or identity.name != name:
                return f"and this is node {name}; give its own certificate"
            if identity.cluster != token:
                return f"and --initial-cluster-token is {token}; correct one of them"
            return ""

        self._client = Certificates.given(
            configuration.client_certificates, [Usage.SERVING], objection, needs_identity=False
        )
        calling = Certificates.given(
            configuration.peer_client_certificates, [Usage.CALLING], objection, needs_identity=False
        )
        usages = [Usage.SERVING] if calling else [Usage.SERVING, Usage.CALLING]
        self._peer = Certificates.given(
            configuration.peer_certificates, usages, objection, needs_identity=False
        )
        self._calling = calling or self._peer
        super().__init__(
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
        )
        rules = PeerRules(
            configuration.peer_allowed_names,
            configuration.peer_allowed_hostnames,
            checks_address=not configuration.peer_skips_address_check,
        )
        is_named = self._peer is not None and self._peer.material.identity is not None
        if is_named and (rules.common_names or rules.hostnames):
            raise CertificateRefused(
                f"{configuration.peer_cert_file} has a raftd identity, which decides who may connect; remove "
                "--peer-cert-allowed-cn and --peer-cert-allowed-hostname"
            )
        self.peers = Guard("peers", self._peer, (Role.NODE,), self.refusals, cluster=token, peer_rules=rules)

    def dial(
        self, address: str, *, options: ClientOptions = CLIENT_OPTIONS, isolated: bool = False
    ) -> AbstractAsyncContextManager[Channel]:
        """Connect to a member, using the current certificates."""
        credentials = None if self._calling is None else self._calling.credentials
        return connect(address, credentials=credentials, options=options, isolated=isolated)
