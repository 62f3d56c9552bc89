"""Certificate-based access control for one listener, checked once per call or stream before its handler runs.

The caller is identified by the connection's certificate, never by metadata or an address. Only a proxy may
name a client on whose behalf it calls, and that client is checked as well. Every refusal is logged with its
reason. If the listener's own certificate has no identity, clients need none either, as with etcd.

A server certificate that accidentally lacks an identity thus admits all clients of its CA, and the log
says so. Revocation is checked here and not in the handshake, so that the client learns the reason, and an
expired revocation list locks nobody out. Clients do not notice a revoked server.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Final, Self

from raftd.serving.tls.etcd_peers import PeerRules
from raftd.serving.tls.method_roles import ALLOWED_ROLES, admin_needed
from raftd.serving.tls.refusal_log import RefusalLog
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import CACHE_ENTRIES
from raftd.shared.log import get_logger
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason
from raftd.shared.settings.networks import Networks, allows
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import (
    CLIENT_ROLES,
    IDENTITY_METADATA,
    USER_METADATA,
    Identity,
    NoIdentity,
    Role,
    claimed_client,
)
from raftd.shared.tls.limits import RECONNECT_BEFORE_EXPIRY_S
from raftd.shared.tls.loader import (
    PARSE_ERRORS,
    Serial,
    common_name_of,
    identity_of,
    is_still_trusted,
    parse_certificate,
    serial_of,
    validity_error,
)
from raftd.shared.tls.reloader import Certificates

log = get_logger()

Metadata = Sequence[tuple[str, str | bytes]]

_LONG_AGO: Final = datetime.fromtimestamp(0, UTC)
_ANY_CLIENT: Final = Identity("", Role.ETCD_CLIENT, "")


_UNTRUSTED_TEXT: Final = "its CA may no longer be trusted; reconnect"


class VerifiedCertificate(bytes):
    """A client's certificate in PEM, with the `ca_bundle` that its connection's handshake has trusted."""

    ca_bundle: bytes | None

    def __new__(cls, pem: bytes, ca_bundle: bytes | None) -> Self:
        certificate = super().__new__(cls, pem)
        certificate.ca_bundle = ca_bundle
        return certificate


@dataclass(frozen=True, slots=True)
class _ParsedCertificate:
    """A parsed certificate. If `identity` is None, `problem` says why."""

    identity: Identity | None
    problem: str
    serial: Serial
    not_before: datetime
    not_after: datetime


class Guard:
    """The access control of one listener. `roles` are the roles that it admits, and `listener` is its name in
    the log. `certificates` is None for plaintext, where callers are anonymous and may call everything. If
    there are plaintext `networks`, such a listener admits connections only from them and from loopback. The
    same goes for a TLS listener that asks for no certificates, for as long as `has_users` returns False.

    The other arguments apply if the listener's own certificate has no identity: `cluster` is the cluster that
    callers' identities must name, if known, and with `names_users` the common name is a user name. With
    `peer_rules`, a caller without an identity that passes those rules counts as a member instead of a client.
    """

    def __init__(
        self,
        listener: str,
        certificates: Certificates | None,
        roles: Iterable[Role],
        refusals: RefusalLog,
        *,
        cluster: str = "",
        names_users: bool = False,
        peer_rules: PeerRules | None = None,
        networks: Networks = (),
    ) -> None:
        self.certificates = certificates
        own_material = None if certificates is None else certificates.material
        self._needs_identity = own_material is not None and own_material.identity is not None
        self._needs_certificates = own_material is not None and own_material.credentials.ca_bundle is not None
        names_users = names_users or self._needs_identity
        self._peer_rules = None if self._needs_identity else peer_rules
        role_without_identity = Role.ETCD_CLIENT if self._peer_rules is None else Role.NODE
        parse = partial(
            _parse,
            needs_identity=self._needs_identity,
            # A CA that writes URIs may not restrict common names.
            needs_uri=own_material is not None and own_material.has_identity_uri,
            names_users=names_users,
            role_without_identity=role_without_identity,
        )
        self._parsed = lru_cache(CACHE_ENTRIES)(parse)
        self._cluster = cluster
        self._networks = networks
        self.has_users: Callable[[], bool] = lambda: False
        self._listener = listener
        self._roles = frozenset(roles)
        self._refusals = refusals

    def warn_if_unrestricted(self) -> None:
        """Log a warning if clients have full access without an administrator's certificate."""
        if self.certificates is None or self._needs_identity:
            return
        who = "everyone with a certificate signed by --trusted-ca-file" if self._needs_certificates else "all"
        log.warning("clients have full access while authentication is disabled", clients=who)

    def admits_address(self, host: str, *, is_balanced: bool = False) -> bool:
        """True if a TCP connection from this IP address may be served. Logs a refusal."""
        reason = "it is not in --plaintext-networks"
        if self.certificates is None:
            # Without networks, a plaintext port is on loopback, which others reach only by a balancer.
            is_restricted = bool(self._networks) or is_balanced
        else:
            is_restricted = not (self._needs_certificates or self.has_users())
            reason += ", authentication is not known to be enabled, and there is no --trusted-ca-file"
        if not is_restricted or allows(self._networks, host):
            return True
        self.refused_connection(reason, host)
        return False

    def admit(self, path: str, certificate: bytes, metadata: Metadata) -> Identity | None:
        """Check a call, and return the identity that it is made for; None in plaintext and for a member
        without one. `certificate` is the caller's, in PEM. Raises Status."""
        claimed = None
        user = ""
        for key, value in metadata:  # a generator would take a microsecond longer
            if key == IDENTITY_METADATA:
                claimed = value
            elif key == USER_METADATA:
                user = str(value)
        if self.certificates is None:
            if claimed is not None:
                raise self._refuse(path, "an identity was claimed without a certificate", claimed=claimed)
            return None
        subject = _ANY_CLIENT
        # Without client certificates, a proxy cannot identify itself either, and is an ordinary client.
        if self._needs_certificates:
            caller = self._verified_identity(path, certificate, self.certificates)
            subject = caller if claimed is None else self._forwarded_identity(path, caller, claimed, user)
        if subject.role not in ALLOWED_ROLES.get(path, ()):
            refusal = self._refuse(path, "the role may not call this method", subject)
            raise admin_needed(subject.role) if Role.ADMIN in ALLOWED_ROLES.get(path, ()) else refusal
        # The common name of an ordinary peer certificate need not be its member's name.
        return None if subject.role is Role.NODE and not subject.cluster else subject

    async def peer_rejection_reason(self, certificate: bytes, host: str) -> str:
        """Return why a new connection from `host` breaks the `peer_rules`; empty if it does not."""
        if self._peer_rules is None:
            return ""
        return self._parsed(certificate).problem or await self._peer_rules.rejection_reason(certificate, host)

    def why_not(self, certificate: bytes) -> str:
        """Return why a certificate that was admitted is no longer valid; empty if it still is."""
        if self.certificates is None or not self._needs_certificates:
            return ""
        return self._rejection_reason(certificate, self._parsed(certificate), self.certificates)

    def verified(self, certificate: bytes, credentials: TlsCredentials) -> bytes:
        """Return what stands for a connection's certificate in the other methods, after a handshake with
        these credentials."""
        return VerifiedCertificate(certificate, credentials.ca_bundle)

    def has_lost_trust(self, certificate: bytes) -> bool:
        """True if a CA that may have signed this certificate has since been removed."""
        if self.certificates is None or not isinstance(certificate, VerifiedCertificate):
            return False
        former, present = certificate.ca_bundle, self.certificates.material.credentials.ca_bundle
        return former != present and not _is_still_trusted(certificate, former or b"", present or b"")

    def identity_in(self, certificate: bytes) -> Identity | None:
        """Return the identity in a certificate that TLS has verified, whether or not it is admitted."""
        return self._parsed(certificate).identity if certificate else None

    def expires_soon(self, certificate: bytes) -> bool:
        """True if an admitted certificate is still valid, but only for a few more seconds."""
        if self.certificates is None or not self._needs_certificates:
            return False
        now = min(datetime.now(UTC), self.certificates.steady_time.now())
        return 0 <= (self._parsed(certificate).not_after - now).total_seconds() < RECONNECT_BEFORE_EXPIRY_S

    def _rejection_reason(
        self, certificate: bytes, parsed: _ParsedCertificate, own_certificates: Certificates
    ) -> str:
        reason = parsed.problem or validity_error(parsed.not_before, parsed.not_after, datetime.now(UTC))
        if reason and not parsed.problem:
            # Only the validity period is at fault, and the wall clock may have jumped: ask the steady one.
            reason = validity_error(parsed.not_before, parsed.not_after, own_certificates.steady_time.now())
        if not reason and _is_revoked(parsed, own_certificates):
            return "it has been revoked"
        return reason or (_UNTRUSTED_TEXT if self.has_lost_trust(certificate) else "")

    def expelled(self, path: str, certificate: bytes, reason: str) -> Status:
        """Log the refusal of a stream's certificate, which was valid earlier, and return the status to end it
        with."""
        status = self._refuse_certificate(path, reason, certificate)
        # Clients retry after UNAVAILABLE, so the status must not suggest that a write in flight was not done.
        return status.with_outcome(None) if status.code == errors.UNAVAILABLE else status

    def refused_connection(self, reason: str, peer: str) -> None:
        """Count and log a connection from `peer` that cannot be served."""
        self._refusals.report("connection refused", listener=self._listener, peer=peer, reason=reason)

    def on_handshake_failed(self, reason: str, peer: str) -> None:
        """Count and log a client at `peer` whose certificate or TLS handshake was rejected."""
        self._refusals.report("TLS handshake failed", listener=self._listener, peer=peer, reason=reason)

    def _verified_identity(self, path: str, certificate: bytes, own_certificates: Certificates) -> Identity:
        parsed = self._parsed(certificate)
        identity = parsed.identity
        if reason := self._rejection_reason(certificate, parsed, own_certificates):
            raise self._refuse_certificate(path, reason, certificate)
        assert identity is not None, "or it has a problem"
        own_identity = own_certificates.material.identity
        cluster = self._cluster if own_identity is None else own_identity.cluster
        if identity.cluster != cluster and cluster and identity.cluster:
            raise self._refuse_certificate(path, f"it is for another cluster, not {cluster}", certificate)
        if identity.role not in self._roles:
            allowed_roles = ", ".join(sorted(self._roles))
            raise self._refuse_certificate(path, f"wrong role, allowed here: {allowed_roles}", certificate)
        return identity

    def _forwarded_identity(self, path: str, caller: Identity, claimed: str | bytes, user: str) -> Identity:
        if caller.role is not Role.PROXY:
            raise self._refuse(path, "only a proxy may forward a client's identity", caller, claimed=claimed)
        try:
            identity = claimed_client(claimed if isinstance(claimed, str) else repr(claimed), user)
        except ValueError as error:
            raise self._refuse(path, str(error), caller, claimed=claimed) from None
        is_ours = identity.cluster == caller.cluster or identity.role is Role.ETCD_CLIENT
        if not is_ours or identity.role not in CLIENT_ROLES:
            raise self._refuse(
                path, "a proxy may only make calls for clients of its own cluster", caller, claimed=claimed
            )
        return identity

    def _refuse(self, path: str, reason: str, identity: Identity | None = None, **more: object) -> Status:
        self._report(path, reason, identity, **more)
        return errors.PERMISSION_DENIED_ERROR.not_done()

    def _refuse_certificate(self, path: str, problem: str, certificate: bytes) -> Status:
        parsed = self._parsed(certificate)
        self._report(path, f"certificate: {problem}", parsed.identity)
        if self.has_lost_trust(certificate):  # a new handshake decides, so clients should retry
            return Status(errors.UNAVAILABLE, f"the certificate: {problem}", Outcome.NOT_DONE)
        is_revoked = self.certificates is not None and _is_revoked(parsed, self.certificates)
        reason = Reason.CERTIFICATE_REVOKED if is_revoked else Reason.CERTIFICATE_REFUSED
        return Status(errors.UNAUTHENTICATED, f"the certificate: {problem}", Outcome.NOT_DONE, reason=reason)

    def _report(self, path: str, reason: str, identity: Identity | None, **more: object) -> None:
        fields = {**more, "listener": self._listener, "method": path, "reason": reason}
        if identity is not None:
            fields["identity"] = str(identity)
        self._refusals.report("call refused", **fields)


_is_still_trusted: Final = lru_cache(CACHE_ENTRIES)(is_still_trusted)


def _is_revoked(parsed: _ParsedCertificate, own_certificates: Certificates) -> bool:
    return parsed.serial in own_certificates.material.revocations.serials


def _parse(
    pem: bytes, *, needs_identity: bool, needs_uri: bool, names_users: bool, role_without_identity: Role
) -> _ParsedCertificate:
    try:
        certificate = parse_certificate(pem)
        _ = certificate.subject, certificate.issuer, certificate.extensions
    except PARSE_ERRORS as error:  # OpenSSL has accepted it, but its parser is more lenient
        return _ParsedCertificate(
            None, f"it is malformed ({error}); reissue it", (b"", 0), _LONG_AGO, _LONG_AGO
        )
    identity, problem = None, ""
    try:
        identity = identity_of(certificate, needs_uri=needs_uri)
    except ValueError as error:
        if needs_identity or not isinstance(error, NoIdentity):
            problem = str(error)
        else:
            identity = Identity("", role_without_identity, common_name_of(certificate))
    # A proxy or a node is never a user, whatever its common name.
    if identity is not None and identity.role in CLIENT_ROLES and names_users:
        identity = replace(identity, user=common_name_of(certificate))
    return _ParsedCertificate(
        identity,
        problem,
        serial_of(certificate),
        certificate.not_valid_before_utc,
        certificate.not_valid_after_utc,
    )
