"""Polls for the state that watches do not report: leases, members, users and roles."""

import zlib
from typing import Any

import trio

from clientctl.client import Client
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.tools.backup.config import LEASE_LOOKUPS_IN_FLIGHT, LEASE_LOOKUPS_S
from raftd.shared import errors


async def read_leases(client: Client, known: dict[int, int]) -> dict[int, int]:
    """Return the TTL of each lease by id, asking only for those that are not `known`. A TTL that could not be
    fetched in time is returned as 0, and the next call asks for it again."""
    leases = {lease.ID: known.get(lease.ID, 0) for lease in (await client.leases()).leases}
    unknown = [lease for lease, ttl_s in leases.items() if not ttl_s]
    deadline = trio.current_time() + LEASE_LOOKUPS_S

    async def look_up() -> None:
        while unknown and trio.current_time() < deadline:
            lease = unknown.pop()
            try:
                leases[lease] = (await client.lease_time_to_live(lease)).grantedTTL
            except KeyValueError:
                return

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(unknown), LEASE_LOOKUPS_IN_FLIGHT)):
            nursery.start_soon(look_up)
    return leases


async def read_members(client: Client) -> str:
    """Return a checksum of the members' ids and peer URLs. A clone has the same ids, but other addresses."""
    members = sorted((member.ID, sorted(member.peerURLs)) for member in (await client.member_list()).members)
    return f"{zlib.crc32(repr(members).encode()):08x}"


async def read_auth(client: Client) -> int:
    """Return a positive number that changes whenever users or roles do."""

    async def call(method: str, **fields: object) -> Any:
        reply = await client.call_auth(method, **fields)
        reply.ClearField("header")
        return reply

    try:
        status = await call("AuthStatus")
        return int(1 + 2 * status.authRevision + status.enabled)
    except InvalidRequest as refused:
        if refused.code != errors.UNIMPLEMENTED:
            raise
    # etcd 3.4 does not report its auth revision, so hash its users and roles. That detects every change
    # except a new password.
    users = await call("UserList")
    roles = await call("RoleList")
    replies = [users, roles]
    replies += [await call("UserGet", name=name) for name in users.users]
    replies += [await call("RoleGet", role=name) for name in roles.roles]
    return 1 + zlib.crc32(b"\0".join(reply.SerializeToString() for reply in replies))
