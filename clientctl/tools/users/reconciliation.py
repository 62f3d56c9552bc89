"""Creates the first users of a cluster, and turns authentication on."""

from collections.abc import Sequence
from typing import Any

import trio
from google.protobuf.message_factory import GetMessageClass

from clientctl.connection.administration import Administration
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.tools.certificates.issuing import OPERATOR
from clientctl.tools.members.reconciliation import POLL_S
from clientctl.tools.members.steps import Blocked
from clientctl.user import AUTH
from raftd.shared import errors
from raftd.shared.etcd.key_ranges import prefix_end
from raftd.shared.pb.auth_pb2 import AuthUserListRequest, Permission


def own_keys(name: str) -> Permission:
    """Return what a client machine may do."""
    prefix = f"{name}/".encode()
    return Permission(permType=Permission.READWRITE, key=prefix, range_end=prefix_end(prefix))


async def list_users(client: Administration) -> list[str]:
    """Return no names if the cluster does not tell."""
    try:
        return list((await client.call_once(AUTH["UserList"], AuthUserListRequest())).users)
    except KeyValueError:
        return []


async def enable_auth(
    client: Administration, names: Sequence[str], timeout_s: float, *, admins: Sequence[str] = ()
) -> list[str]:
    """Give each name a user who may read and write the keys below NAME/, and each of the `admins` one with
    the role root. A user who has a role stays as it is. All sign in by their certificates. Returns what has
    changed. Raises Blocked."""
    deadline, changes = trio.current_time() + timeout_s, list[str]()
    while True:
        try:
            await _complete(client, (OPERATOR, *admins), names, changes)
            return changes
        except KeyValueError as error:
            if isinstance(error, InvalidRequest) or trio.current_time() >= deadline:
                raise Blocked(f"cannot create the users: {error}") from None
        await trio.sleep(POLL_S)


async def _complete(
    client: Administration, admins: Sequence[str], names: Sequence[str], changes: list[str]
) -> None:
    """Each user gets its role last, so one without is taken to be left over from an interruption."""

    async def call(method: str, **fields: object) -> Any:
        try:
            return await client.call_once(AUTH[method], GetMessageClass(AUTH[method].input_type)(**fields))
        except KeyValueError as error:
            if not (errors.USER_EXISTS.matches(error) or errors.ROLE_EXISTS.matches(error)):
                raise
            return None

    existing = (await call("UserList")).users
    for name in (*admins, *names):
        if name in existing and (await call("UserGet", name=name)).roles:
            continue
        role = OPERATOR if name in admins else name
        await call("RoleAdd", name=role)
        if name not in admins:
            await call("RoleGrantPermission", name=name, perm=own_keys(name))
        await call("UserAdd", name=name, options={"no_password": True})
        await call("UserGrantRole", user=name, role=role)
        changes.append(f"created the user {name}{'' if name in admins else f' for the keys below {name}/'}")
    if not (await call("AuthStatus")).enabled:
        await call("AuthEnable")
        changes.append("enabled authentication")
