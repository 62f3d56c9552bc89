"""Users, roles and permissions: who may read and write which keys.

A `Policy` never changes; each change makes another one. It stands in a row of table `state`, so it comes
through the log, is equal on all members at each index, and belongs to the same snapshot as the keys that it
guards.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, NamedTuple, Self

from raftd.kv.schema.log_entry import NewerFormat
from raftd.kv.schema.metadata import POLICY_KEY, STATE, State
from raftd.kv.schema.tables import Reader
from raftd.shared.etcd.key_ranges import KeyRange, covers, joined, range_of

ROOT: Final = "root"
"""The name of the user who must exist before authentication is enabled, and of the role that may do all."""
POLICY_VERSION: Final = 2
"""The version selects the rules by which commands are applied, so all members must switch at the same entry:
the first one of kind RENEW_TOKENS. Since version 2 an empty range is permitted where its first key is, names
may contain NUL, disabling authentication revokes all tokens, and the policy may be larger."""
POLICIES_CACHED: Final = 4
_MARKED: Final = "\0"
_MARK_DIGITS: Final = 16


class Access(IntEnum):
    """What a permission allows. The numbers are etcd's."""

    READ = 0
    WRITE = 1
    READWRITE = 2


class Permission(NamedTuple):
    """`key` and `range_end` are those of a request for the same keys."""

    access: int
    key: bytes
    range_end: bytes


NAMES_REMEMBERED: Final = 16_384
"""So many users are known again at once."""


class User(NamedTuple):
    password: bytes
    """Its bcrypt hash; empty if nobody can sign in by a password."""
    roles: tuple[str, ...] = ()
    """Sorted."""


@dataclass(frozen=True)
class Policy:
    enabled: bool = False
    revision: int = 1
    """etcd's revision of its authentication store."""
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[Permission, ...]] = field(default_factory=dict)
    """The permissions of a role are in the order of their keys."""
    token_key: bytes = b""
    """Members sign the tokens of users with it; empty until authentication is enabled."""
    version: int = 1
    """See `POLICY_VERSION`; it is also the format of the row."""
    # The caches are not arguments of the constructor, so `dataclasses.replace` cannot copy them: a cache
    # that outlived its policy would make the result of a command depend on what this member was asked before.
    _areas: dict[tuple[str, int], list[KeyRange]] = field(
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
            {name: User(password, tuple(its_roles)) for name, password, its_roles in users},
            {name: tuple(Permission(*it) for it in permissions) for name, permissions in roles},
            token_key,
            version,
        )

    def signed_in(self, name: str) -> str:
        """Return a user who has shown a password or a token, as `name_of` and the other methods take it."""
        return f"{name}{_MARKED}{_mark(self.users[name])}"

    def certified(self, name: str) -> str:
        """Return a user whom a certificate names, as `name_of` and the other methods take it."""
        return f"{name}{_MARKED}" if _MARKED in name else name

    def _split(self, user: str) -> tuple[str, str]:
        """Return a user's name, and the mark of the password that was shown, if any."""
        split = str.rpartition if self.version >= POLICY_VERSION and _MARKED in user else str.partition
        name, _, mark = split(user, _MARKED)
        return name, mark

    def owner_of(self, user: str) -> str:
        """Return a user's name, even if the password has changed or the user was deleted."""
        name, _ = self._split(user)
        return name

    def name_of(self, user: str) -> str | None:
        """Return a user's name; None if the password has changed since `signed_in`, or the user was deleted.
        A name alone stands for itself."""
        if user not in self._names:
            if len(self._names) >= NAMES_REMEMBERED:
                self._names.clear()
            name, mark = self._split(user)
            is_past = mark and (name not in self.users or _mark(self.users[name]) != mark)
            self._names[user] = None if is_past else name
        return self._names[user]

    def is_root(self, user: str) -> bool:
        """True if a user may do everything."""
        name = self.name_of(user)
        return name is not None and name in self.users and ROOT in self.users[name].roles

    def permits(self, user: str, access: Access, key: bytes, range_end: bytes = b"") -> bool:
        """True if a user may read, or write, all keys of a range."""
        asked = range_of(key, range_end)
        if self.version >= POLICY_VERSION and asked.end is not None and asked.end <= key:
            asked = range_of(key, b"")
        return self.is_root(user) or covers(self.areas(user, access), asked)

    def areas(self, user: str, access: Access) -> list[KeyRange]:
        """Return the keys that a user's roles permit, in order and merged. The role root adds none."""
        name = self.name_of(user)
        if name is None or name not in self.users:
            return []
        areas = self._areas.get((name, access))
        if areas is None:
            areas = self._areas[name, access] = joined(
                [
                    range_of(permission.key, permission.range_end)
                    for role in self.users[name].roles
                    for permission in self.roles.get(role, ())
                    if permission.access in (access, Access.READWRITE)
                ]
            )
        return areas


def _mark(user: User) -> str:
    """Return what tells one password of a user from another, and nothing about it."""
    return hashlib.sha256(user.password).hexdigest()[:_MARK_DIGITS]


class Policies:
    """Reads the policies of one store. The cache is keyed by `State.policy_changes`, which identifies a row;
    it holds several, because readers lag behind the apply thread."""

    def __init__(self) -> None:
        self._cached: dict[int, Policy] = {}

    def of(self, reader: Reader, state: State) -> Policy:
        """Return the policy of a snapshot, given its state."""
        changes = state.policy_changes
        policy = self._cached.get(changes)
        if policy is None:
            policy = Policy.of_row(reader.get(STATE, POLICY_KEY)) if changes else Policy()
            # Replaced as a whole: other threads may be reading it.
            self._cached = dict([*self._cached.items(), (changes, policy)][-POLICIES_CACHED:])
        return policy
