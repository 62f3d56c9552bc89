"""Decides who may call what on one listener: once for each call or stream, before its handler.

The certificate of the connection says who the caller is, never metadata or an address. Only a proxy may name
somebody else, for whom it calls, and that one is checked as well. Every refusal is logged with its reason.

If the listener's own certificate has no identity, clients need none either, as with an etcd.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Final

from raftd.shared import errors
from raftd.shared.errors import NOT_DONE_OUTCOME, Status
from raftd.shared.log import get_logger
from raftd.shared.transport.options import CERTIFICATES_REMEMBERED, RECONNECT_BEFORE_EXPIRY_S
from raftd.shared.transport.tls.identity import (
    CLIENT_ROLES,
    IDENTITY_METADATA,
    USER_METADATA,
    Identity,
    NoIdentity,
    Role,
    claimed_client,
)
from raftd.shared.transport.tls.loader import (
    Serial,
    common_name_of,
    identity_of,
    parse_certificate,
    serial_of,
    why_untimely,
)
from raftd.shared.transport.tls.method_roles import RIGHTS, admin_needed
from raftd.shared.transport.tls.refusal_log import RefusalLog
from raftd.shared.transport.tls.reloader import Certificates

log = get_logger()

Metadata = Sequence[tuple[str, str | bytes]]

_ANY_CLIENT: Final = Identity("", Role.ETCD_CLIENT, "")


@dataclass(frozen=True, slots=True)
class _Certificate:
    """The content of one certificate. `identity` is None if `problem` says why."""

    identity: Identity | None
    problem: str
    serial: Serial
    not_before: datetime
    not_after: datetime


class Guard:
    """`roles` are those that may come in. `certificates` is None on a plaintext listener, where nobody is
    known and all may call everything. `listener` names it in the log.

    The rest counts if the listener's own certificate has no identity: `cluster` is the name that others'
    identities must have, if it is known, and with `names_users` the common name is the name of a user."""

    def __init__(
        self,
        listener: str,
        certificates: Certificates | None,
        roles: Iterable[Role],
        refusals: RefusalLog,
        *,
        cluster: str = "",
        names_users: bool = False,
    ) -> None:
        self.certificates = certificates
        own = None if certificates is None else certificates.material
        self._needs_identity = own is not None and own.identity is not None
        self._needs_certificates = own is not None and own.credentials.authorities is not None
        names_users = names_users or self._needs_identity
        read = partial(_read, needs_identity=self._needs_identity, names_users=names_users)
        self._read = lru_cache(CERTIFICATES_REMEMBERED)(read)
        self._cluster = cluster
        self._listener = listener
        self._roles = frozenset(roles)
        self._refusals = refusals

    def tell_risk(self) -> None:
        """Log who may do everything here without having been made an administrator."""
        if self.certificates is None or self._needs_identity:
            return
        who = "all with a certificate of --trusted-ca-file" if self._needs_certificates else "all"
        log.warning("clients may do everything while authentication is off", clients=who)

    def admit(self, path: str, certificate: bytes, metadata: Metadata) -> Identity | None:
        """Return for whom the call is; None in plaintext. `certificate` is the other side's, in PEM.

        Raises Status.
        """
        claimed, user = None, ""
        for key, value in metadata:  # a generator would take a microsecond more
            if key == IDENTITY_METADATA:
                claimed = value
            elif key == USER_METADATA:
                user = str(value)
        if self.certificates is None:
            if claimed is not None:
                raise self._refuse(path, "an identity is claimed without a certificate", claimed=claimed)
            return None
        subject = _ANY_CLIENT
        # Otherwise a proxy cannot show its certificate either, and is a client like all others.
        if self._needs_certificates:
            caller = self._known(path, certificate, self.certificates)
            subject = caller if claimed is None else self._believed(path, caller, claimed, user)
        if subject.role not in RIGHTS.get(path, ()):
            refusal = self._refuse(path, "the role has no right to this method", subject)
            raise admin_needed(subject.role) if Role.ADMIN in RIGHTS.get(path, ()) else refusal
        return subject

    def why_not(self, certificate: bytes) -> str:
        """Return why the holder of a certificate that was let in no longer is, or nothing."""
        if self.certificates is None or not self._needs_certificates:
            return ""
        return self._objection(self._read(certificate), self.certificates)

    def expires_soon(self, certificate: bytes) -> bool:
        """True if a certificate that was let in is still valid, but only for a few more seconds."""
        if self.certificates is None or not self._needs_certificates:
            return False
        now = min(datetime.now(UTC), self.certificates.steady_time.now())
        return 0 <= (self._read(certificate).not_after - now).total_seconds() < RECONNECT_BEFORE_EXPIRY_S

    def _objection(self, held: _Certificate, own: Certificates) -> str:
        reason = held.problem or why_untimely(held.not_before, held.not_after, datetime.now(UTC))
        if reason and not held.problem:
            reason = why_untimely(held.not_before, held.not_after, own.steady_time.now())
        if not reason and held.serial in own.material.revocations.serials:
            reason = "it is revoked"
        return reason

    def expelled(self, path: str, certificate: bytes, reason: str) -> Status:
        """Return the end of a stream whose caller was let in and is now refused."""
        return self._refuse(path, f"certificate: {reason}", self._read(certificate).identity)

    def refused_connection(self, reason: str, peer: str) -> None:
        """Count and log a connection on which nothing can be called, from the address `peer`."""
        self._refusals.tell("connection refused", listener=self._listener, peer=peer, reason=reason)

    def handshake_failed(self, reason: str, peer: str) -> None:
        """Count and log a client at `peer` whose certificate, or whose TLS, is not accepted."""
        self._refusals.tell("TLS handshake failed", listener=self._listener, peer=peer, reason=reason)

    def _known(self, path: str, certificate: bytes, own: Certificates) -> Identity:
        held = self._read(certificate)
        identity = held.identity
        if reason := self._objection(held, own):
            raise self._refuse(path, f"certificate: {reason}", identity)
        assert identity is not None, "or it has a problem"
        me = own.material.identity
        cluster = self._cluster if me is None else me.cluster
        if identity.cluster != cluster and cluster and identity.role is not Role.ETCD_CLIENT:
            raise self._refuse(path, f"certificate: it is for another cluster, not {cluster}", identity)
        if identity.role not in self._roles:
            wanted = ", ".join(sorted(self._roles))
            raise self._refuse(path, f"certificate: wrong role, let in here: {wanted}", identity)
        return identity

    def _believed(self, path: str, caller: Identity, claimed: str | bytes, user: str) -> Identity:
        if caller.role is not Role.PROXY:
            raise self._refuse(path, "only a proxy may name whom it calls for", caller, claimed=claimed)
        try:
            identity = claimed_client(claimed if isinstance(claimed, str) else repr(claimed), user)
        except ValueError as error:
            raise self._refuse(path, str(error), caller, claimed=claimed) from None
        is_ours = identity.cluster == caller.cluster or identity.role is Role.ETCD_CLIENT
        if not is_ours or identity.role not in CLIENT_ROLES:
            raise self._refuse(path, "a proxy calls for clients of its cluster", caller, claimed=claimed)
        return identity

    def _refuse(self, path: str, reason: str, identity: Identity | None = None, **more: object) -> Status:
        fields = {**more, "listener": self._listener, "method": path, "reason": reason}
        if identity is not None:
            fields["identity"] = str(identity)
        self._refusals.tell("call refused", **fields)
        if reason.startswith("certificate: "):
            return Status(errors.UNAUTHENTICATED, f"the {reason}", NOT_DONE_OUTCOME)
        return Status(*errors.PERMISSION_DENIED_ERROR, outcome=NOT_DONE_OUTCOME)


def _read(pem: bytes, *, needs_identity: bool, names_users: bool) -> _Certificate:
    # TLS has verified it: it can be parsed, unless its issuer is careless.
    certificate = parse_certificate(pem)
    identity, problem = None, ""
    try:
        identity = identity_of(certificate)
    except ValueError as error:
        if needs_identity or not isinstance(error, NoIdentity):
            problem = str(error)
        else:
            identity = Identity("", Role.ETCD_CLIENT, common_name_of(certificate))
    # A proxy or a node is no user, whatever its common name.
    if identity is not None and identity.role in CLIENT_ROLES and names_users:
        identity = replace(identity, user=common_name_of(certificate))
    return _Certificate(
        identity,
        problem,
        serial_of(certificate),
        certificate.not_valid_before_utc,
        certificate.not_valid_after_utc,
    )
