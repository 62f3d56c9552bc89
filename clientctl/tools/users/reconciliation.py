"""Makes the changes that declared users need, and turns authentication on.

Each change writes its intent first and deletes it last, so the next run finishes one that was interrupted.
"""

from collections.abc import Awaitable, Callable, Sequence, Set
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.tools.members.reconciliation import POLL_S
from clientctl.tools.members.steps import Blocked
from clientctl.tools.users.changes import (
    AS_ADMIN,
    PENDING,
    RECORD,
    ROOT,
    Accounts,
    Action,
    Change,
    Intent,
    Permissions,
    User,
    changes_for,
)
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import Permission

_ACTIONS: Final = frozendict({(b"create", b""): Action.CREATE, (b"adopt", b""): Action.ADOPT})
"""An intent's role names its action by a permission for one of these single keys. An intent with neither is
an update."""
_MARKERS: Final = frozendict(
    {
        "granting/": Action.UPDATE,
        "adopting/": Action.ADOPT,
        "creating/": Action.CREATE,
        PENDING: Action.UPDATE,
    }
)
"""The prefixes of the roles that hold intents, in the order of their deletion, with the action that each
implies. The first three are an older format, which is still read."""
_ALREADY_DONE_ERRORS: Final = {
    "RoleAdd": (errors.ROLE_EXISTS,),
    "UserAdd": (errors.USER_EXISTS,),
    "RoleDelete": (errors.ROLE_NOT_FOUND,),
    "UserDelete": (errors.USER_NOT_FOUND,),
    "UserRevokeRole": (errors.ROLE_NOT_GRANTED,),
    "RoleRevokePermission": (errors.PERMISSION_NOT_GRANTED, errors.ROLE_NOT_FOUND),
}


async def read_accounts(client: Administration, declared: Sequence[User]) -> Accounts:
    """Read the cluster's users and roles, and the records of earlier declarations. Raises KeyValueError."""
    users = set((await client.call_auth("UserList")).users)
    roles = set((await client.call_auth("RoleList")).roles)
    pending = await _read_intents(client, roles)
    records = {
        name: await permissions_of(client, RECORD + name)
        for name in _names_after(RECORD, roles)
        if pending.get(name, Intent()).action is not Action.ADOPT  # that record may be incomplete
    }
    roles_of = {
        name: list((await client.call_auth("UserGet", name=name)).roles)
        for name in (ROOT, *(user.name for user in declared))
        if name in users and name not in records
    }
    return Accounts((await client.call_auth("AuthStatus")).enabled, users, roles, records, roles_of, pending)


async def _read_intents(client: Administration, roles: Set[str]) -> dict[str, Intent]:
    pending: dict[str, Intent] = {}
    for marker, implied in _MARKERS.items():
        for name in _names_after(marker, roles):
            earlier = pending.get(name, Intent())
            keys = (await permissions_of(client, marker + name)).keys()
            actions = {earlier.action, implied, *(_ACTIONS[key] for key in keys if key in _ACTIONS)}
            action = next(candidate for candidate in Action if candidate in actions)
            pending[name] = Intent(
                action, earlier.keys | keys - _ACTIONS.keys(), [*earlier.roles, marker + name]
            )
    return pending


def _names_after(prefix: str, roles: Set[str]) -> list[str]:
    return sorted(role.removeprefix(prefix) for role in roles if role.startswith(prefix))


async def permissions_of(client: Administration, role: str) -> Permissions:
    """Return a role's permissions: "read", "write" or "readwrite" for each range of keys. Raises
    KeyValueError."""
    permissions = (await client.call_auth("RoleGet", role=role)).perm
    return {
        (permission.key, permission.range_end): Permission.Type.Name(permission.permType).lower()
        for permission in permissions
    }


async def reconcile_users(
    client: Administration,
    declared: Sequence[User],
    timeout_s: float,
    *,
    allows: Callable[[Change], bool],
    report: Callable[[str], None],
) -> None:
    """Make the changes that `allows` accepts, and `report` each. Raises Blocked."""

    async def attempt() -> None:
        accounts = await read_accounts(client, declared)
        if not accounts.is_enabled:
            await _prepare_root(client, accounts, report)
        for change in filter(allows, changes_for(declared, accounts)):
            await _apply_change(client, change, accounts)
            report(change.text_when_done)
        if not accounts.is_enabled:
            await _ensure_change(client, "AuthEnable")
            report("enabled authentication")
        if not accounts.is_enabled or ROOT in accounts.pending:
            await _delete_intents(client, ROOT, accounts)

    await through_outages(attempt, timeout_s)


async def through_outages(attempt: Callable[[], Awaitable[None]], timeout_s: float) -> None:
    """Repeat `attempt` until the cluster has answered all its calls. Raises Blocked."""
    deadline = trio.current_time() + timeout_s
    while True:
        try:
            return await attempt()
        except KeyValueError as error:
            if isinstance(error, InvalidRequest) or trio.current_time() >= deadline:
                raise Blocked(f"cannot change the users: {error}") from None
        await trio.sleep(POLL_S)


def as_messages(permissions: Permissions) -> list[Permission]:
    return [
        Permission(permType=Permission.Type.Value(access.upper()), key=key, range_end=end)
        for (key, end), access in permissions.items()
    ]


async def _prepare_root(client: Administration, accounts: Accounts, report: Callable[[str], None]) -> None:
    await _ensure_change(client, "RoleAdd", name=PENDING + ROOT)
    await _add_user(client, User(ROOT, is_admin=True))
    if ROOT not in accounts.users:
        report(f"created the user {ROOT}")


async def _apply_change(client: Administration, change: Change, accounts: Accounts) -> None:
    user, name = change.user, change.user.name
    old_permissions = accounts.records.get(name, {})
    uncertain_ranges = accounts.intent(name).keys
    if accounts.intent(name).action is Action.ADOPT:
        await _ensure_change(client, "RoleDelete", role=RECORD + name)
    if change.action is Action.DELETE:
        await _delete_user(client, name, accounts)
    else:
        intent = {keys: "read" for keys, action in _ACTIONS.items() if action is change.action}
        if change.action is not Action.ADOPT:
            intent |= _gained_permissions(old_permissions, user.record)
        await _ensure_change(client, "RoleAdd", name=PENDING + name)
        await _update_permissions(client, PENDING + name, before={}, after=intent)
        if change.action is not Action.ADOPT:
            await _grant(client, change, accounts)
        await _ensure_change(client, "RoleAdd", name=RECORD + name)
        await _update_permissions(client, RECORD + name, old_permissions, user.record, uncertain_ranges)
    await _delete_intents(client, name, accounts)


async def _delete_intents(client: Administration, name: str, accounts: Accounts) -> None:
    for role in dict.fromkeys((*accounts.intent(name).roles, PENDING + name)):
        await _ensure_change(client, "RoleDelete", role=role)


async def _delete_user(client: Administration, name: str, accounts: Accounts) -> None:
    await _ensure_change(client, "UserDelete", name=name)
    if name in accounts.roles and not await _is_role_in_use(client, name):
        await _ensure_change(client, "RoleDelete", role=name)
    await _ensure_change(client, "RoleDelete", role=RECORD + name)


async def _grant(client: Administration, change: Change, accounts: Accounts) -> None:
    """Create or update a user."""
    user, name = change.user, change.user.name
    old_permissions = accounts.records.get(name, {})
    uncertain_ranges = accounts.intent(name).keys
    was_admin = AS_ADMIN in old_permissions or AS_ADMIN in uncertain_ranges
    if change.action is Action.CREATE or (name in accounts.users and (user.is_admin or was_admin)):
        await _add_user(client, user)
        if was_admin and not user.is_admin:
            await _ensure_change(client, "UserRevokeRole", name=name, role=ROOT)
    if name in accounts.roles:  # a role that somebody has deleted is not recreated
        await _update_permissions(client, name, old_permissions, user.permissions, uncertain_ranges)


async def _add_user(client: Administration, user: User) -> None:
    await _ensure_change(client, "RoleAdd", name=user.role)
    await _update_permissions(client, user.role, before={}, after=user.permissions)
    options = {"no_password": not user.password}
    await _ensure_change(client, "UserAdd", name=user.name, password=user.password, options=options)
    await _ensure_change(client, "UserGrantRole", user=user.name, role=user.role)


async def _update_permissions(
    client: Administration,
    role: str,
    before: Permissions,
    after: Permissions,
    uncertain: Set[tuple[bytes, bytes]] = frozenset(),
) -> None:
    """Change a role's permissions from `before` to `after`. An interrupted change may have left any access to
    the `uncertain` key ranges, so these are always granted or revoked. Grants come before revocations, so
    that a narrowed prefix stays accessible throughout."""
    certain = {keys: access for keys, access in before.items() if keys not in uncertain}
    for permission in as_messages(_gained_permissions(certain, after)):
        await _ensure_change(client, "RoleGrantPermission", name=role, perm=permission)
    for key, end in sorted((before.keys() | uncertain) - after.keys()):
        await _ensure_change(client, "RoleRevokePermission", role=role, key=key, range_end=end)


def _gained_permissions(before: Permissions, after: Permissions) -> Permissions:
    return {keys: access for keys, access in after.items() if before.get(keys) != access}


async def _is_role_in_use(client: Administration, role: str) -> bool:
    for name in (await client.call_auth("UserList")).users:
        if role in (await client.call_auth("UserGet", name=name)).roles:
            return True
    return False


async def _ensure_change(client: Administration, method: str, **fields: object) -> None:
    """Make a change, unless an earlier run has made it."""
    try:
        await client.call_auth(method, **fields)
    except KeyValueError as error:
        if not any(done_error.matches(error) for done_error in _ALREADY_DONE_ERRORS.get(method, ())):
            raise
