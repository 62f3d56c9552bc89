"""Finds out what the caller may do. Users need no permission to read their own roles."""

import trio

from clientctl.client import Client
from raftd.shared.pb.auth_pb2 import Permission
lazy from raftd.shared.tls.loader import common_name_of, parse_certificate


async def user_name(user: str, certificate_file: str) -> str:
    """Return the name under which servers know a caller with this user name and --cert. Raises OSError or
    ValueError."""
    if user or not certificate_file:
        return user

    return common_name_of(parse_certificate(await trio.Path(certificate_file).read_bytes()))


async def permissions_of(client: Client, name: str) -> list[Permission] | None:
    """Return the permissions of all of a user's roles, or None for the role root, which needs none. Raises
    KeyValueError."""
    roles = (await client.call_auth("UserGet", name=name)).roles
    if "root" in roles:
        return None
    permissions: list[Permission] = []
    for role in roles:
        permissions += (await client.call_auth("RoleGet", role=role)).perm
    return permissions
