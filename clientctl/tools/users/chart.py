"""Gives a cluster the users of the Helm chart, with the passwords from their Secrets.

`reconcile_users` manages only users that have a *record*: the role declared/NAME, which holds the permissions
that were last declared. Old charts created users without records, so those users are adopted first.
"""

import shlex
from collections.abc import Callable, Sequence
from functools import partial

from clientctl.connection.administration import Administration
from clientctl.tools.members.steps import Blocked
from clientctl.tools.users.changes import RECORD, User, deleted_by_hand
from clientctl.tools.users.passwords import change_password, signs_in
from clientctl.tools.users.reconciliation import (
    permissions_of,
    read_accounts,
    reconcile_users,
    through_outages,
)
from raftd.shared.etcd.key_ranges import prefix_end

type Report = Callable[[str], None]


async def declare_users(
    client: Administration, declared: Sequence[User], timeout_s: float, *, report: Report, warn: Report
) -> None:
    """Apply the declared users. `report` is called for each change, and `warn` for each manual change that
    makes the cluster differ from the chart's values. Raises Blocked."""
    await through_outages(partial(_adopt_unrecorded_users, client, declared), timeout_s)
    await reconcile_users(client, declared, timeout_s, allows=lambda _: True, report=report)
    await through_outages(partial(_warn_of_differences, client, declared, warn), timeout_s)
    await through_outages(partial(_set_passwords, client, declared, report), timeout_s)


async def _adopt_unrecorded_users(client: Administration, declared: Sequence[User]) -> None:
    """Give an empty record to each user that an old chart has created without one, so that `reconcile_users`
    grants it the declared permissions.

    Those charts never revoked a permission, and their grants cannot be told from an operator's. So if such a
    user has a permission that is not declared, raise Blocked and let the operator decide.
    """
    accounts = await read_accounts(client, declared)
    # `roles_of` lists only users without a record. Old charts gave each user a role of its own name.
    unrecorded = [
        user
        for user in declared
        if user.name in accounts.roles_of.get(user.name, ()) and user.name not in accounts.pending
    ]
    if undeclared := [text for user in unrecorded for text in await _undeclared_permissions(client, user)]:
        raise Blocked(f"no user was changed: {'; '.join(undeclared)}")
    for user in unrecorded:
        await client.call_auth("RoleAdd", name=RECORD + user.name)


async def _warn_of_differences(client: Administration, declared: Sequence[User], warn: Report) -> None:
    accounts = await read_accounts(client, declared)
    undeclared = [
        text
        for user in declared
        if user.name in accounts.roles
        for text in await _undeclared_permissions(client, user)
    ]
    for text in (*deleted_by_hand(declared, accounts), *undeclared):
        warn(text)


async def _undeclared_permissions(client: Administration, user: User) -> list[str]:
    """Describe the permissions of the user's role that are not declared."""
    return [
        (
            f"the role {user.name} has a permission ({access}) that is not in the chart's values; add it to "
            "them, or run "
            f"`{shlex.join(['clientctl', 'role', 'revoke-permission', user.name, *_arguments(*keys)])}`"
        )
        for keys, access in (await permissions_of(client, user.name)).items()
        if keys not in user.permissions
    ]


def _arguments(key: bytes, end: bytes) -> list[str]:
    """Return the command-line arguments that select this key range."""
    first, last = (bound.decode(errors="backslashreplace") for bound in (key, end))
    if end == b"\0":
        return ["--all"] if key == end else ["--from-key", "--", first]
    if end == prefix_end(key):
        return ["--prefix", "--", first]
    return ["--range", "--", first, last] if end else ["--", first]


async def _set_passwords(client: Administration, declared: Sequence[User], report: Report) -> None:
    existing, problems = (await client.call_auth("UserList")).users, []
    for name, password in ((user.name, user.password) for user in declared):
        # Setting the same password again would end the user's sessions.
        if not password or name not in existing or await signs_in(client, name, password):
            continue
        if await change_password(client, name, password) is not None:
            report(f"changed the password of the user {name}")
        else:
            problems.append(
                f"the user {name} was added without a password, and cannot be given one; to have it created "
                f"again, run `clientctl user delete {name} && clientctl role delete {RECORD}{name}`"
            )
    if problems:
        raise Blocked("; ".join(problems))
