"""The rule that compares declared users with their records. It does no I/O."""

from collections.abc import Iterator, Mapping, Sequence, Set
from enum import Enum
from typing import Final, NamedTuple

from clientctl.arguments.key_ranges import key_range

ROOT: Final = "root"
RECORD: Final = "declared/"
"""With a user's name, the role that has the permissions of the user's last declaration."""
UNFINISHED: Final = "creating/"
"""With a user's name, a role that exists until the user is complete."""
GRANTING: Final = "granting/"
"""With a user's name, a role with the permissions that may have been granted, but are not recorded yet."""
ADOPTING: Final = "adopting/"
"""With a user's name, a role that exists until the first record of an existing user is complete."""
AS_ADMIN: Final = (b"root", b"")
"""In a record, it stands for the role root. Declared permissions are for ranges, so none looks like it."""

Permissions = Mapping[tuple[bytes, bytes], str]
"""`read`, `write` or `readwrite`, by `key` and `range_end`."""


class User(NamedTuple):
    """An administrator gets the role root, and any other user a role of its name."""

    name: str
    permissions: Permissions = frozendict()
    is_admin: bool = False
    password: str = ""
    """Only for a new user. Without one, it signs in by its certificate."""

    @property
    def role(self) -> str:
        return ROOT if self.is_admin else self.name

    @property
    def record(self) -> Permissions:
        return {AS_ADMIN: "readwrite"} if self.is_admin else self.permissions


class Accounts(NamedTuple):
    """What a cluster has."""

    is_enabled: bool = False
    users: Set[str] = frozenset()
    roles: Set[str] = frozenset()
    records: Mapping[str, Permissions] = frozendict()
    roles_of: Mapping[str, Sequence[str]] = frozendict()
    """Of the declared users that have no record."""

    @property
    def was_never_enabled(self) -> bool:
        return not self.is_enabled and (ROOT not in self.users or UNFINISHED + ROOT in self.roles)


class Action(Enum):
    CREATE = "create", "created"
    ADOPT = "adopt", "adopted"
    UPDATE = "change", "changed"
    DELETE = "delete", "deleted"


class Change(NamedTuple):
    action: Action
    user: User
    details: str = ""
    withdraws: bool = False

    @property
    def text(self) -> str:
        return f"{self.action.value[0]} the user {self.user.name}{self.details}"

    @property
    def text_when_done(self) -> str:
        return f"{self.action.value[1]} the user {self.user.name}{self.details}"


def below(prefix: str) -> tuple[bytes, bytes]:
    return key_range(prefix, None, prefix=True, from_key=False)


def changes_for(declared: Sequence[User], found: Accounts, *, adopts_as_is: bool = True) -> list[Change]:
    """A user that exists without a record was made by hand, or by an earlier release. Unless `adopts_as_is`,
    it also gets what is declared."""
    changes = []
    for user in declared:
        name = user.name
        if UNFINISHED + name in found.roles or not (name in found.users or name in found.records):
            is_shared = not user.is_admin and name in found.roles and UNFINISHED + name not in found.roles
            details = f", with all that the existing role {name} permits" if is_shared else ""
            changes.append(Change(Action.CREATE, user, _access(user) + details))
        elif name not in found.records and adopts_as_is:
            roles = ", ".join(found.roles_of.get(name, ())) or "none"
            changes.append(Change(Action.ADOPT, user, f", which exists already, as it is (roles: {roles})"))
        elif name not in found.records:
            changes.append(Change(Action.CREATE, user, f"{_access(user)}, keeping what it had"))
        elif user.record != (before := found.records[name]):
            withdraws = any(user.record.get(keys) not in (it, "readwrite") for keys, it in before.items())
            changes.append(Change(Action.UPDATE, user, f", now{_access(user)}", withdraws))
    unfinished = (role.removeprefix(UNFINISHED) for role in found.roles if role.startswith(UNFINISHED))
    lost = {*found.records, *unfinished} - {ROOT, *(user.name for user in declared)}
    return changes + [Change(Action.DELETE, User(name), withdraws=True) for name in sorted(lost)]


def deleted_by_hand(declared: Sequence[User], found: Accounts) -> Iterator[str]:
    """Say which declared users stay absent, and how to get them back."""
    for name in (user.name for user in declared):
        if name in found.records and name not in found.users and UNFINISHED + name not in found.roles:
            yield (
                f"the user {name} was deleted by hand, and stays so; to have it created again, first run "
                f"`clientctl role delete {RECORD}{name}`"
            )


def _access(user: User) -> str:
    if user.is_admin:
        return " with the role root"
    parts = [
        ("for" if access == "readwrite" else f"to {access}")
        + (" all keys" if key == b"\0" else f" the keys below {key.decode(errors='replace')}")
        for (key, _), access in user.permissions.items()
    ]
    return f" {' and '.join(parts) or 'without permissions'}"
