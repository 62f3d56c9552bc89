"""The identity in a certificate: a URI among its alternative names.

    raftd://CLUSTER/ROLE/NAME

CLUSTER is --initial-cluster-token; it and NAME are percent-encoded. Clients of a server whose own certificate
has no such URI need none either: they are known as an etcd knows them, by the common name alone.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final
from urllib.parse import quote, unquote

SCHEME: Final = "raftd"
_WANTED: Final = f"exactly one URI {SCHEME}://CLUSTER/ROLE/NAME is needed"

IDENTITY_METADATA: Final = "raftd-client"
"""By this key proxyd tells a node for whom it calls; nodes believe it only from a proxy's certificate."""

USER_METADATA: Final = "raftd-user"
"""By this key, beside the other, proxyd tells a node that client's user name, percent-encoded."""


class Role(StrEnum):
    """`raftd.shared.transport.tls.method_roles` says what each role may do."""

    NODE = "node"
    PROXY = "proxy"
    CLIENT = "client"
    ADMIN = "admin"
    ETCD_CLIENT = "etcd-client"
    """A client without a URI in its certificate, or without a certificate. No URI has this role."""


CLIENT_ROLES: Final = frozenset((Role.CLIENT, Role.ADMIN, Role.ETCD_CLIENT))
ADMIN_ROLES: Final = frozenset((Role.ADMIN, Role.ETCD_CLIENT))
"""Those that may do everything that a client port offers."""
_ROLES_IN_URIS: Final = tuple(role for role in Role if role is not Role.ETCD_CLIENT)


class NoIdentity(ValueError):
    """A certificate has no URI that says who its holder is."""


@dataclass(frozen=True, slots=True)
class Identity:
    """`user` is the user of etcd's Auth whom a client's certificate names by its common name, or empty. An
    `ETCD_CLIENT` has no cluster, and the common name for its `name`, whether or not that is a user's."""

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
    def parse(cls, uri: str) -> "Identity":
        """Raises ValueError, with a text for people."""
        scheme, _, rest = uri.partition("://")
        parts = rest.split("/")
        if scheme != SCHEME or len(parts) != 3 or not all(parts):
            raise ValueError(f"{uri!r} is not of the form {SCHEME}://CLUSTER/ROLE/NAME")
        cluster, role, name = map(unquote, parts)
        if role not in _ROLES_IN_URIS:
            raise ValueError(f"{uri!r} has none of the roles {', '.join(_ROLES_IN_URIS)}")
        identity = cls(cluster, Role(role), name)
        if str(identity) != uri:  # one spelling, so that what is compared as text is compared right
            raise ValueError(f"{uri!r} should be written {identity}")
        return identity

    @classmethod
    def of(cls, uris: Iterable[str]) -> "Identity":
        """Return the one identity among a certificate's URIs. Raises NoIdentity if there is none, and
        ValueError if there are several or it is not well written."""
        # A URI's scheme may be in capitals: misspelt, it must not pass for none.
        ours = [uri for uri in uris if uri.partition(":")[0].lower() == SCHEME]
        if not ours:
            raise NoIdentity(f"it has no identity: {_WANTED}")
        if len(ours) > 1:
            raise ValueError(f"it has several identities: {_WANTED}")
        return cls.parse(ours[0])


def forwarded(identity: Identity | None) -> Mapping[str, str] | None:
    """Return the metadata by which a proxy names the client for whom it calls."""
    if identity is None:
        return None
    metadata = {IDENTITY_METADATA: str(identity)}
    return {**metadata, USER_METADATA: quote(identity.user, safe="")} if identity.user else metadata


def claimed_client(identity: str, user: str) -> Identity:
    """Return the client that a proxy names by these two values of its metadata. Raises ValueError."""
    kind, _, name = identity.partition(":")
    if kind == Role.ETCD_CLIENT:
        return Identity("", Role.ETCD_CLIENT, unquote(name), unquote(user))
    return replace(Identity.parse(identity), user=unquote(user))
