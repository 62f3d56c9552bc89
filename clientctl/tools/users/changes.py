"""The rule that compares declared users with their records. It does no I/O."""

from collections.abc import Iterator, Mapping, Sequence, Set
from enum import Enum
from typing import Final, NamedTuple

from clientctl.arguments.key_ranges import key_range

ROOT: Final = "root"
RECORD: Final = "declared/"
"""The role declared/NAME is the user's *record*: it has the permissions of the user's last declaration."""
PENDING: Final = "pending/"
"""The role pending/NAME holds the *intent* of an unfinished change to the user. A change writes this role
first, and deletes it last."""
AS_ADMIN: Final = (b"root", b"")
"""In a record, a permission for this single key stands for the role root. It cannot be confused with a
declared permission, because those are for ranges."""

Permissions = Mapping[tuple[bytes, bytes], str]
"""`read`, `write` or `readwrite`, by `key` and `range_end`."""


class User(NamedTuple):
    """An administrator gets the role root, and any other user a role of its name."""

    name: str
    permissions: Permissions = frozendict()
    is_admin: bool = False
    password: str = ""
    """Used when the user is created. A user without a password authenticates with its certificate."""

    @property
    def role(self) -> str:
        return ROOT if self.is_admin else self.name

    @property
    def record(self) -> Permissions:
        return {AS_ADMIN: "readwrite"} if self.is_admin else self.permissions


class Action(Enum):
    CREATE = "create", "created"
    ADOPT = "adopt", "adopted"
    UPDATE = "change", "changed"
    DELETE = "delete", "deleted"


class Intent(NamedTuple):
    """What an interrupted change has set out to do."""

    action: Action = Action.UPDATE
    keys: Set[tuple[bytes, bytes]] = frozenset()
    """The key ranges to which the change may already have granted access."""
    roles: Sequence[str] = ()
    """The roles in which this intent is stored."""


class Accounts(NamedTuple):
    """A cluster's users and roles, with the records and intents that are stored among the roles."""

    is_enabled: bool = False
    users: Set[str] = frozenset()
    roles: Set[str] = frozenset()
    records: Mapping[str, Permissions] = frozendict()
    roles_of: Mapping[str, Sequence[str]] = frozendict()
    """The roles granted to root, and to each declared user that has no record."""
    pending: Mapping[str, Intent] = frozendict()

    @property
    def was_never_enabled(self) -> bool:
        return not self.is_enabled and (ROOT not in self.users or ROOT in self.pending)

    @property
    def has_other_user_named_root(self) -> bool:
        """True if somebody has added a user root, which enabling authentication would give the role root."""
        return (
            ROOT in self.users and ROOT not in self.pending and ROOT not in self.roles_of.get(ROOT, (ROOT,))
        )

    def intent(self, name: str) -> Intent:
        return self.pending.get(name, Intent())


class Change(NamedTuple):
    action: Action
    user: User
    details: str = ""
    withdraws: bool = False
    widens: bool = False
    """True if the user gets the role root, or another role's permissions besides those that are declared."""

    @property
    def text(self) -> str:
        return f"{self.action.value[0]} the user {self.user.name}{self.details}"

    @property
    def text_when_done(self) -> str:
        return f"{self.action.value[1]} the user {self.user.name}{self.details}"


def below(prefix: str) -> tuple[bytes, bytes]:
    return key_range(prefix, None, prefix=True, from_key=False)


def changes_for(declared: Sequence[User], accounts: Accounts) -> list[Change]:
    changes = [change for user in declared if (change := _change_for(user, accounts))]
    being_created = (name for name, intent in accounts.pending.items() if intent.action is Action.CREATE)
    undeclared = {*accounts.records, *being_created} - {ROOT, *(user.name for user in declared)}
    return changes + [Change(Action.DELETE, User(name), withdraws=True) for name in sorted(undeclared)]


def _change_for(user: User, accounts: Accounts) -> Change | None:
    name = user.name
    intent = accounts.intent(user.name)
    if intent.action is Action.CREATE or not (name in accounts.users or name in accounts.records):
        is_shared = not user.is_admin and name in accounts.roles and intent.action is not Action.CREATE
        details = f", with everything that the existing role {name} permits" if is_shared else ""
        return Change(Action.CREATE, user, _access_text(user) + details, widens=user.is_admin or is_shared)
    if name not in accounts.records:  # made by hand, or by a release without records
        roles = ", ".join(accounts.roles_of.get(name, ())) or "none"
        return Change(Action.ADOPT, user, f", which already exists, leaving it unchanged (roles: {roles})")
    before = accounts.records[name]
    if user.record == before and name not in accounts.pending:
        return None
    withdraws = not intent.keys <= user.record.keys() or any(
        user.record.get(keys) not in (access, "readwrite") for keys, access in before.items()
    )
    return Change(Action.UPDATE, user, f", now{_access_text(user)}", withdraws, widens=user.is_admin)


def deleted_by_hand(declared: Sequence[User], accounts: Accounts) -> Iterator[str]:
    """Say which declared users stay absent, and how to get them back."""
    for name in (user.name for user in declared):
        if (
            name in accounts.records
            and name not in accounts.users
            and accounts.intent(name).action is not Action.CREATE
        ):
            yield (
                f"the user {name} was deleted by hand, and will not be recreated; to have it created again, "
                f"first run `clientctl role delete {RECORD}{name}`"
            )


def _access_text(user: User) -> str:
    if user.is_admin:
        return " with the root role"
    parts = [
        ("for" if access == "readwrite" else f"to {access}")
        + (" all keys" if key == b"\0" else f" the keys under {key.decode(errors='replace')}")
        for (key, _), access in user.permissions.items()
    ]
    return f" {' and '.join(parts) or 'without permissions'}"
