"""The identity in a certificate: a URI among its subject alternative names, or else its common name.

    raftd://CLUSTER/ROLE/NAME

CLUSTER is --initial-cluster-token. CLUSTER and NAME are percent-encoded. If a server's own certificate has no
such URI, its clients do not need one either: as in etcd, they are identified by their common name.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final
from urllib.parse import quote, unquote

SCHEME: Final = "raftd"
_WANTED: Final = f"exactly one URI {SCHEME}://CLUSTER/ROLE/NAME is required"

IDENTITY_METADATA: Final = "raftd-client"
"""The metadata key with which proxyd names the client on whose behalf it is calling. Nodes trust this key
only if the caller has a proxy's certificate."""

USER_METADATA: Final = "raftd-user"
"""The accompanying metadata key for that client's user name, percent-encoded."""


class Role(StrEnum):
    """`raftd.serving.tls.method_roles` says what each role may do."""

    NODE = "node"
    PROXY = "proxy"
    CLIENT = "client"
    ADMIN = "admin"
    ETCD_CLIENT = "etcd-client"
    """A client without a URI in its certificate, or without a certificate. No URI has this role."""


CLIENT_ROLES: Final = frozenset((Role.CLIENT, Role.ADMIN, Role.ETCD_CLIENT))
ADMIN_ROLES: Final = frozenset((Role.ADMIN, Role.ETCD_CLIENT))
"""The roles that may call every method of a client port."""
_ROLES_IN_URIS: Final = tuple(role for role in Role if role is not Role.ETCD_CLIENT)


class NoIdentity(ValueError):
    """The certificate has no identity URI."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A caller's identity. `user` is the etcd Auth user named by a client certificate's common name, or
    empty. An `ETCD_CLIENT` has no cluster, and its `name` is the common name, whether or not that is a
    user."""

    cluster: str
    role: Role
    name: str
    user: str = ""

    def __str__(self) -> str:
        """Return the URI, or `etcd-client:NAME`. The user is not part of it."""
        if self.role is Role.ETCD_CLIENT:
            return f"{self.role}:{quote(self.name, safe='')}"
        return f"{SCHEME}://{quote(self.cluster, safe='')}/{self.role}/{quote(self.name, safe='')}"

    @classmethod
    def parse(cls, uri: str) -> Identity:
        """Parse an identity URI. Raises ValueError with a readable message."""
        scheme, _, rest = uri.partition("://")
        parts = rest.split("/")
        if scheme != SCHEME or len(parts) != 3 or not all(parts):
            raise ValueError(f"{uri!r} is not of the form {SCHEME}://CLUSTER/ROLE/NAME")
        cluster, role, name = map(unquote, parts)
        if role not in _ROLES_IN_URIS:
            raise ValueError(f"{uri!r} has none of the roles {', '.join(_ROLES_IN_URIS)}")
        identity = cls(cluster, Role(role), name)
        if str(identity) != uri:  # require the canonical form, so that texts can be compared
            raise ValueError(f"{uri!r} should be written as {identity}")
        return identity

    @classmethod
    def of(cls, uris: Iterable[str]) -> Identity:
        """Return the one identity among a certificate's URIs. Raises NoIdentity if there is none, and
        ValueError if there are several or it is malformed."""
        # Schemes are case-insensitive: an upper-case one must be an error, not a missing identity.
        ours = [uri for uri in uris if uri.partition(":")[0].lower() == SCHEME]
        if not ours:
            raise NoIdentity(f"it has no identity: {_WANTED}")
        if len(ours) > 1:
            raise ValueError(f"it has several identities: {_WANTED}")
        return cls.parse(ours[0])


def forwarded(identity: Identity | None) -> Mapping[str, str] | None:
    """Return the metadata with which a proxy names the client on whose behalf it is calling."""
    if identity is None:
        return None
    metadata = {IDENTITY_METADATA: str(identity)}
    return {**metadata, USER_METADATA: quote(identity.user, safe="")} if identity.user else metadata


def claimed_client(identity: str, user: str) -> Identity:
    """Return the client identified by these two values from a proxy's metadata. Raises ValueError."""
    kind, _, name = identity.partition(":")
    if kind == Role.ETCD_CLIENT:
        return Identity("", Role.ETCD_CLIENT, unquote(name), unquote(user))
    return replace(Identity.parse(identity), user=unquote(user))
