"""Makes the changes that declared users need, and turns authentication on.

Each change writes its record last, so the next run repeats one that was interrupted.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.tools.members.reconciliation import POLL_S
from clientctl.tools.members.steps import Blocked
from clientctl.tools.users.changes import (
    ADOPTING,
    AS_ADMIN,
    GRANTING,
    RECORD,
    ROOT,
    UNFINISHED,
    Accounts,
    Action,
    Change,
    Permissions,
    User,
    changes_for,
)
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import Permission

_ALREADY_SO: Final = {
    "RoleAdd": (errors.ROLE_EXISTS,),
    "UserAdd": (errors.USER_EXISTS,),
    "RoleDelete": (errors.ROLE_NOT_FOUND,),
    "UserDelete": (errors.USER_NOT_FOUND,),
    "UserRevokeRole": (errors.ROLE_NOT_GRANTED,),
    "RoleRevokePermission": (errors.PERMISSION_NOT_GRANTED, errors.ROLE_NOT_FOUND),
}


async def read_accounts(client: Administration, declared: Sequence[User]) -> Accounts:
    """Raises KeyValueError."""
    users, roles = (
        set((await client.call_auth("UserList")).users),
        set((await client.call_auth("RoleList")).roles),
    )
    records = {
        role.removeprefix(RECORD): {
            (it.key, it.range_end): Permission.Type.Name(it.permType).lower()
            for it in (await client.call_auth("RoleGet", role=role)).perm
        }
        for role in sorted(roles)
        if role.startswith(RECORD) and ADOPTING + role.removeprefix(RECORD) not in roles
    }
    for role in sorted(role for role in roles if role.startswith(GRANTING)):
        # No declaration matches this, so each is either granted again or revoked.
        attempted = {
            (it.key, it.range_end): "unknown" for it in (await client.call_auth("RoleGet", role=role)).perm
        }
        records.setdefault(role.removeprefix(GRANTING), {}).update(attempted)
    roles_of = {
        user.name: list((await client.call_auth("UserGet", name=user.name)).roles)
        for user in declared
        if user.name in users and user.name not in records
    }
    return Accounts((await client.call_auth("AuthStatus")).enabled, users, roles, records, roles_of)


async def reconcile_users(
    client: Administration,
    declared: Sequence[User],
    timeout_s: float,
    *,
    allows: Callable[[Change], bool],
    report: Callable[[str], None],
    adopts_as_is: bool = True,
) -> None:
    """Make the changes that `allows` accepts, and `report` each. Raises Blocked."""
    deadline = trio.current_time() + timeout_s
    while True:
        try:
            found = await read_accounts(client, declared)
            if not found.is_enabled:
                await _prepare_root(client, found, report)
            for change in filter(allows, changes_for(declared, found, adopts_as_is=adopts_as_is)):
                await _make(client, change, found)
                report(change.text_when_done)
            if not found.is_enabled:
                await _change(client, "AuthEnable")
                report("enabled authentication")
            if not found.is_enabled or UNFINISHED + ROOT in found.roles:
                await _change(client, "RoleDelete", role=UNFINISHED + ROOT)
            return
        except KeyValueError as error:
            if isinstance(error, InvalidRequest) or trio.current_time() >= deadline:
                raise Blocked(f"cannot change the users: {error}") from None
        await trio.sleep(POLL_S)


def as_messages(permissions: Permissions) -> list[Permission]:
    return [
        Permission(permType=Permission.Type.Value(access.upper()), key=key, range_end=end)
        for (key, end), access in permissions.items()
    ]


async def _prepare_root(client: Administration, found: Accounts, report: Callable[[str], None]) -> None:
    await _change(client, "RoleAdd", name=UNFINISHED + ROOT)
    await _add(client, User(ROOT, is_admin=True))
    if ROOT not in found.users:
        report(f"created the user {ROOT}")


async def _make(client: Administration, change: Change, found: Accounts) -> None:
    user, name = change.user, change.user.name
    before = found.records.get(name, {})
    if ADOPTING + name in found.roles:
        await _change(client, "RoleDelete", role=RECORD + name)
        await _change(client, "RoleDelete", role=ADOPTING + name)
    if change.action is Action.DELETE:
        await _delete(client, name, found)
    elif change.action is Action.ADOPT:
        # The next run would otherwise grant whatever an incomplete record lacks.
        await _change(client, "RoleAdd", name=ADOPTING + name)
        await _record(client, user, before)
        await _change(client, "RoleDelete", role=ADOPTING + name)
    else:
        await _grant(client, change, before, found)
    for marker in (GRANTING + name, UNFINISHED + name):
        if marker in found.roles:  # of an interrupted run
            await _change(client, "RoleDelete", role=marker)


async def _delete(client: Administration, name: str, found: Accounts) -> None:
    await _change(client, "UserDelete", name=name)
    if name in found.roles and not await _is_held(client, name):
        await _change(client, "RoleDelete", role=name)
    await _change(client, "RoleDelete", role=RECORD + name)


async def _grant(client: Administration, change: Change, before: Permissions, found: Accounts) -> None:
    """Create or update a user. Meanwhile, roles mark what an interruption could leave half done."""
    user, name, is_new = change.user, change.user.name, change.action is Action.CREATE
    if is_new:
        await _change(client, "RoleAdd", name=UNFINISHED + name)
    if gained := _gained(before, user.permissions):
        await _change(client, "RoleAdd", name=GRANTING + name)
        await _update(client, GRANTING + name, {}, gained)
    if is_new:
        await _add(client, user)
    elif name in found.users and (user.is_admin or AS_ADMIN in before):
        await _add(client, user)  # it was of the other kind
        if not user.is_admin:
            await _change(client, "UserRevokeRole", name=name, role=ROOT)
    if name in found.roles:  # one that somebody has deleted stays deleted
        await _update(client, name, before, user.permissions)
    await _record(client, user, before)
    if gained:
        await _change(client, "RoleDelete", role=GRANTING + name)
    if is_new:
        await _change(client, "RoleDelete", role=UNFINISHED + name)


async def _record(client: Administration, user: User, before: Permissions) -> None:
    await _change(client, "RoleAdd", name=RECORD + user.name)
    await _update(client, RECORD + user.name, before, user.record)


async def _add(client: Administration, user: User) -> None:
    await _change(client, "RoleAdd", name=user.role)
    await _update(client, user.role, {}, user.permissions)
    options = {"no_password": not user.password}
    await _change(client, "UserAdd", name=user.name, password=user.password, options=options)
    await _change(client, "UserGrantRole", user=user.name, role=user.role)


async def _update(client: Administration, role: str, before: Permissions, after: Permissions) -> None:
    """Grant first, so that a narrowed prefix stays accessible throughout."""
    for permission in as_messages(_gained(before, after)):
        await _change(client, "RoleGrantPermission", name=role, perm=permission)
    for key, end in sorted(before.keys() - after.keys()):
        await _change(client, "RoleRevokePermission", role=role, key=key, range_end=end)


def _gained(before: Permissions, after: Permissions) -> Permissions:
    return {keys: it for keys, it in after.items() if before.get(keys) != it}


async def _is_held(client: Administration, role: str) -> bool:
    for name in (await client.call_auth("UserList")).users:
        if role in (await client.call_auth("UserGet", name=name)).roles:
            return True
    return False


async def _change(client: Administration, method: str, **fields: object) -> None:
    """Make a change, unless an earlier run has made it."""
    try:
        await client.call_auth(method, **fields)
    except KeyValueError as error:
        if not any(known.matches(error) for known in _ALREADY_SO.get(method, ())):
            raise
