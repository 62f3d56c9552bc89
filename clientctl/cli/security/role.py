"""The `role` commands, which manage roles and their permissions."""

from typing import Any

import click

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.options import KEYS_TO_CHANGE, keys_to_change, parse_text
from clientctl.cli.output.formats import REPLY_FORMATS
from clientctl.cli.root import root
from clientctl.cli.security.calls import change, one_per_line, show
from clientctl.cli.settings import Settings
lazy from raftd.shared.pb.auth_pb2 import AuthRoleGetResponse, Permission

FIRST_KEY = b"\0"
"""Stands for an empty key, which servers refuse in a permission."""
_OPEN_END = b"\0"


GROUP = subgroup(root, "role")
_NAME = click.argument("role", callback=parse_text)
_KINDS = click.Choice(["read", "write", "readwrite"], case_sensitive=False)


@subcommand(GROUP, "add", formats=REPLY_FORMATS)
@_NAME
def _add(settings: Settings, role: str) -> int:
    """Add a role."""
    return change(settings, "RoleAdd", f"Role {role} created", name=role)


@subcommand(GROUP, "delete", formats=REPLY_FORMATS)
@_NAME
def _delete(settings: Settings, role: str) -> int:
    """Delete a role."""
    return change(settings, "RoleDelete", f"Role {role} deleted", role=role)


@subcommand(GROUP, "get", formats=REPLY_FORMATS)
@_NAME
def _get(settings: Settings, role: str) -> int:
    """Show the keys that a role may read and write."""
    return show(settings, "RoleGet", lambda reply: simple_role(settings, role, reply), role=role)


def simple_role(settings: Settings, role: str, reply: AuthRoleGetResponse) -> bytes:
    """Format a role: the keys that it may read, then those that it may write."""
    lines = [f"Role {role}".encode()]
    for heading, access in ((b"KV Read:", Permission.READ), (b"KV Write:", Permission.WRITE)):
        lines.append(heading)
        permissions = [
            permission for permission in reply.perm if permission.permType in (access, Permission.READWRITE)
        ]
        lines += [
            b"\t" + shown_keys(permission, as_etcdctl=settings.as_etcdctl) for permission in permissions
        ]
    return b"".join(line + b"\n" for line in lines)


def shown_keys(permission: Permission, *, as_etcdctl: bool = False) -> bytes:
    """Format a permission's keys as etcdctl does, except that "all keys" replaces etcdctl's NUL byte."""
    key, end = permission.key, permission.range_end
    if key == end == _OPEN_END and not as_etcdctl:
        return b"all keys"
    if not end:
        return key
    shown = b"[%s, <open ended>" % key if end == _OPEN_END else b"[%s, %s)" % (key, end)
    is_prefix = end == key_range(key, None, prefix=True, from_key=False)[1]
    return shown + (b" (prefix %s)" % key if is_prefix else b"")


@subcommand(GROUP, "list", formats=REPLY_FORMATS)
def _list(settings: Settings) -> int:
    """Show the names of all roles."""
    return show(settings, "RoleList", lambda reply: one_per_line(reply.roles))


@subcommand(GROUP, "grant-permission", formats=REPLY_FORMATS)
@_NAME
@click.argument("kind", type=_KINDS, metavar="read|write|readwrite")
@KEYS_TO_CHANGE
def _grant(settings: Settings, role: str, kind: str, **keys: Any) -> int:
    """Grant a role permission to read or write KEY, or a range of keys."""
    start, end = keys_to_change(**keys)
    access = Permission.Type.Value(kind.upper())
    permission = Permission(permType=access, key=start or FIRST_KEY, range_end=end)
    return change(settings, "RoleGrantPermission", f"Role {role} updated", name=role, perm=permission)


@subcommand(GROUP, "revoke-permission", formats=REPLY_FORMATS)
@_NAME
@KEYS_TO_CHANGE
def _revoke(settings: Settings, role: str, **keys: Any) -> int:
    """Revoke a permission from a role. Name the same keys as when it was granted."""
    start, end = keys_to_change(**keys)
    key, shown = (keys["key"] or b"").decode("utf-8", "surrogateescape"), end.decode("utf-8", "replace")
    what = f"key {key}"
    if end:
        what = f"range [{key}, <open ended>" if end == _OPEN_END else f"range [{key}, {shown})"
    done = f"Permission of {what} is revoked from role {role}"
    return change(settings, "RoleRevokePermission", done, role=role, key=start or FIRST_KEY, range_end=end)
