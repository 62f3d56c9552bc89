"""Users, roles and permissions: who may read and write which keys.

A `Policy` is immutable; each change creates a new one. It is stored as a row of table `state`, so it is
replicated through the log, and a read sees it in the same snapshot as the keys that it protects.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, NamedTuple, Self

from raftd.kv.schema.log_entry import FINGERPRINT_DIGITS, NewerFormat
from raftd.kv.schema.metadata import POLICY_KEY, STATE, State
from raftd.kv.schema.tables import Reader
from raftd.shared.etcd.key_ranges import KeyRange, covers, joined, range_of

PASSWORD_BYTES_MAX: Final = 72
"""bcrypt ignores anything beyond this."""
ROOT: Final = "root"
"""The user who must exist before authentication is enabled, and the role that may do everything."""
POLICY_VERSION: Final = 2
"""The version selects the rules by which commands are applied, so all members must switch at the same entry:
the first one of kind RENEW_TOKENS. Since version 2, an empty range is permitted if its start key is
permitted, names may contain NUL, disabling authentication revokes all tokens, and the policy may be
larger."""
POLICIES_CACHED: Final = 4
_SEPARATOR: Final = "\0"


class Access(IntEnum):
    """What a permission allows. The numbers are etcd's."""

    READ = 0
    WRITE = 1
    READWRITE = 2


class Permission(NamedTuple):
    """`key` and `range_end` have the same meaning as in a request."""

    access: int
    key: bytes
    range_end: bytes


NAME_CACHE_SIZE: Final = 16_384
"""The capacity of the cache of `Policy.name_of`."""


class User(NamedTuple):
    password: bytes
    """The bcrypt hash; empty if the user cannot sign in with a password."""
    roles: tuple[str, ...] = ()
    """Sorted."""


@dataclass(frozen=True)
class Policy:
    """One version of the users, roles and permissions. A method's `user` argument is a name, which may be
    followed by fingerprints of the credentials (see `signed_in`)."""

    enabled: bool = False
    revision: int = 1
    """etcd's revision of its authentication store."""
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[Permission, ...]] = field(default_factory=dict)
    """Each role's permissions are sorted by key."""
    token_key: bytes = b""
    """The key with which members sign tokens; empty until authentication is enabled."""
    version: int = 1
    """See `POLICY_VERSION`; it is also the format of the row."""
    # The caches are not arguments of the constructor, so that `dataclasses.replace` cannot copy them. A cache
    # that outlived its policy would make the result of a command depend on this member's earlier requests.
    _ranges: dict[tuple[str, int], list[KeyRange]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """Cache of the keys that a user may read or write."""
    _names: dict[str, str | None] = field(default_factory=dict, init=False, compare=False, repr=False)
    """Cache of `name_of`, which is called for each key."""

    def row(self) -> tuple[Any, ...]:
        """Return the content of the row in table `state`."""
        users = tuple((name, *user) for name, user in sorted(self.users.items()))
        roles = tuple(sorted(self.roles.items()))
        return self.version, self.enabled, self.revision, users, roles, self.token_key

    @classmethod
    def of_row(cls, row: tuple[Any, ...]) -> Self:
        version, enabled, revision, users, roles, token_key = row
        if not 1 <= version <= POLICY_VERSION:
            raise NewerFormat(f"users and roles of format {version}, this program knows {POLICY_VERSION}")
        return cls(
            enabled,
            revision,
            {name: User(password, tuple(role_names)) for name, password, role_names in users},
            {name: tuple(Permission(*fields) for fields in permissions) for name, permissions in roles},
            token_key,
            version,
        )

    def signed_in(self, name: str, *, with_token_key: bool = False) -> str:
        """Return the `user` string for someone who has presented a password or a token. The string becomes
        invalid when the password changes and, `with_token_key`, when the token key changes. A node that lags
        may still admit an outdated token, so the check is repeated where the request is executed."""
        key = _fingerprint(self.token_key) if with_token_key else ""
        return f"{name}{_SEPARATOR}{_fingerprint(self.users[name].password)}{key}"

    def certified(self, name: str) -> str:
        """Return the `user` string for someone who is identified by a certificate."""
        return f"{name}{_SEPARATOR}" if _SEPARATOR in name else name

    def _split(self, user: str) -> tuple[str, str]:
        """Return a user's name, and the fingerprints of `signed_in`, if any."""
        split = str.rpartition if self.version >= POLICY_VERSION and _SEPARATOR in user else str.partition
        name, _, fingerprint = split(user, _SEPARATOR)
        return name, fingerprint

    def owner_of(self, user: str) -> str:
        """Return a user's name, even if the password has changed or the user was deleted."""
        name, _ = self._split(user)
        return name

    def name_of(self, user: str) -> str | None:
        """Return a user's name; None if the user was deleted or the result of `signed_in` is no longer valid.
        A bare name is returned as it is."""
        if user not in self._names:
            if len(self._names) >= NAME_CACHE_SIZE:
                self._names.clear()
            name, fingerprint = self._split(user)
            is_stale = fingerprint and (
                name not in self.users
                or user != self.signed_in(name, with_token_key=len(fingerprint) > FINGERPRINT_DIGITS)
            )
            self._names[user] = None if is_stale else name
        return self._names[user]

    def is_root(self, user: str) -> bool:
        """True if a user may do everything."""
        name = self.name_of(user)
        return name is not None and name in self.users and ROOT in self.users[name].roles

    def permits(self, user: str, access: Access, key: bytes, range_end: bytes = b"") -> bool:
        """True if a user may read, or write, all keys of a range."""
        asked = range_of(key, range_end)
        # An empty range is treated like its start key alone.
        if self.version >= POLICY_VERSION and asked.end is not None and asked.end <= key:
            asked = range_of(key, b"")
        return self.is_root(user) or covers(self.permitted_ranges(user, access), asked)

    def permitted_ranges(self, user: str, access: Access) -> list[KeyRange]:
        """Return the sorted, merged key ranges that a user's roles permit. The role root adds none."""
        name = self.name_of(user)
        if name is None or name not in self.users:
            return []
        permitted_ranges = self._ranges.get((name, access))
        if permitted_ranges is None:
            permitted_ranges = self._ranges[name, access] = joined(
                [
                    range_of(permission.key, permission.range_end)
                    for role in self.users[name].roles
                    for permission in self.roles.get(role, ())
                    if permission.access in (access, Access.READWRITE)
                ]
            )
        return permitted_ranges


def _fingerprint(secret: bytes) -> str:
    """Return a fingerprint that distinguishes password hashes, or token keys, without revealing them."""
    return hashlib.sha256(secret).hexdigest()[:FINGERPRINT_DIGITS]


class Policies:
    """Reads and caches the policies of one store. The cache is keyed by `State.policy_changes`, which
    identifies a version of the row. It holds several policies, because views lag behind the applied state."""

    def __init__(self) -> None:
        self._cached: dict[int, Policy] = {}

    def of(self, reader: Reader, state: State) -> Policy:
        """Return the policy of a snapshot, given its state."""
        changes = state.policy_changes
        policy = self._cached.get(changes)
        if policy is None:
            policy = Policy.of_row(reader.get(STATE, POLICY_KEY)) if changes else Policy()
            # Replace the cache as a whole, because other threads may be reading it.
            self._cached = dict([*self._cached.items(), (changes, policy)][-POLICIES_CACHED:])
        return policy
