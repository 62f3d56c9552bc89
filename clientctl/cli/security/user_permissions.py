"""The `user may` command, which shows a user's effective permissions on keys."""

import click

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import FROM_KEY, PREFIX, check_range, parse_text
from clientctl.cli.output.permissions import access_name
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.security.role import FIRST_KEY, shown_keys
from clientctl.cli.security.user import GROUP
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from raftd.shared.etcd.key_ranges import covers, joined, range_of
lazy from raftd.shared.pb.auth_pb2 import Permission

_ROOT = "root"


@subcommand(GROUP, "may")
@click.argument("user", callback=parse_text)
@click.argument("key")
@click.argument("range_end", required=False)
@PREFIX
@FROM_KEY
def _may(settings: Settings, user: str, key: str, range_end: str | None, prefix: bool, from_key: bool) -> int:
    """Show whether a user may read and write KEY, or a whole range, and list the permissions of the user's
    roles."""
    check_range(range_end, prefix, from_key)
    start, end = key_range(key, range_end, prefix=prefix, from_key=from_key)
    start = start or FIRST_KEY

    async def roles_of_user(client: FastStartClient) -> dict[str, list[Permission]]:
        found = await client.call_auth("UserGet", name=user)
        return {
            # The role root has all permissions, and need not exist as a stored role.
            role: [] if role == _ROOT else list((await client.call_auth("RoleGet", role=role)).perm)
            for role in found.roles
        }

    roles = with_fast_start(settings, roles_of_user)
    lines = [
        b"read: " + _yes_or_no(roles, Permission.READ, start, end),
        b"write: " + _yes_or_no(roles, Permission.WRITE, start, end),
    ]
    for role, permissions in roles.items():
        heading = f"role {role}:".encode()
        if role == _ROOT:
            lines.append(heading + b" everything")
        else:
            lines.append(heading + (b"" if permissions else b" nothing"))
        for permission in permissions:
            kind = access_name(permission).lower()
            lines.append(f"\t{kind} ".encode() + shown_keys(permission))
    write(b"".join(line + b"\n" for line in lines))
    return DONE


def _yes_or_no(roles: dict[str, list[Permission]], access: int, key: bytes, range_end: bytes) -> bytes:
    """Check access as the server does: several permissions may cover a range together."""
    allowed = joined(
        range_of(permission.key, permission.range_end)
        for permissions in roles.values()
        for permission in permissions
        if permission.permType in (access, Permission.READWRITE)
    )
    return b"yes" if _ROOT in roles or covers(allowed, range_of(key, range_end)) else b"no"
