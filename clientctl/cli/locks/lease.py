"""The `lease` commands: grant, revoke, keep-alive, timetolive and list."""

from typing import Any

import click
lazy import trio

from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import Quantity, WholeNumber, parse_lease_id
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.errors import InvalidRequest
lazy from raftd.shared import errors
lazy from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveResponse, LeaseTimeToLiveResponse, ResponseHeader

_SECONDS = Quantity("s", WholeNumber(-(1 << 63)))
"""Any TTL that fits in a request. The server rounds up TTLs that are too short, and rejects those too
long."""
_ID_JSON_KEYS = ("ID", "id")
_ID = click.argument("lease", callback=parse_lease_id)


GROUP = subgroup(root, "lease")


@subcommand(GROUP, "grant", formats=REPLY_FORMATS)
@click.argument("ttl", type=_SECONDS)
def _grant(settings: Settings, ttl: int) -> int:
    """Grant a lease of TTL seconds, for `put --lease`.

    TTL may also be a duration such as 1h.
    """
    reply = with_fast_start(settings, lambda client: client.lease_grant(ttl), writes=True)
    write_reply(
        settings,
        reply,
        lambda: b"lease %016x granted with TTL(%ds)\n" % (reply.ID, reply.TTL),
        json=lambda: _json(reply.header, {"ID": reply.ID, "TTL": reply.TTL, "Error": reply.error}),
        lease_ids=_ID_JSON_KEYS,
    )
    return DONE


@subcommand(GROUP, "revoke", formats=REPLY_FORMATS)
@_ID
def _revoke(settings: Settings, lease: int) -> int:
    """Revoke a lease and delete the keys attached to it."""
    try:
        reply = with_fast_start(settings, lambda client: client.lease_revoke(lease), writes=True)
    except InvalidRequest as error:
        if not settings.as_etcdctl:
            raise
        raise InvalidRequest(error.code, f"failed to revoke lease ({error.text})") from None
    write_reply(settings, reply, lambda: b"lease %016x revoked\n" % lease)
    return DONE


@subcommand(GROUP, "keep-alive", formats=REPLY_FORMATS)
@_ID
@click.option("--once", is_flag=True, help="Renew once, and exit.")
def _keep_alive(settings: Settings, lease: int, once: bool) -> int:
    """Keep a lease alive until interrupted.

    Exits with 1 if the lease has ended.
    """
    if not once:
        return with_client(settings, lambda client: _renew_forever(settings, client, lease), writes=True)
    reply = with_fast_start(settings, lambda client: client.lease_keep_alive(lease), writes=True)
    if reply.TTL <= 0:
        raise InvalidRequest(*errors.LEASE_NOT_FOUND)
    _show_renewal(settings, reply)
    return DONE


async def _renew_forever(settings: Settings, client: Client, lease: int) -> int:
    timeout_s = settings.timeout
    while True:
        requested_at = trio.current_time()
        reply = await client.lease_keep_alive(lease, timeout=timeout_s)
        if reply.TTL <= 0:
            if settings.write_out == "simple":
                write(b"lease %016x expired or revoked.\n" % lease)
            return settings.negative
        _show_renewal(settings, reply)
        await trio.sleep_until(requested_at + reply.TTL / 3)
        timeout_s = max(0.0, requested_at + reply.TTL - trio.current_time())


def _show_renewal(settings: Settings, reply: LeaseKeepAliveResponse) -> None:
    write_reply(
        settings,
        reply,
        lambda: b"lease %016x keepalived with TTL(%d)\n" % (reply.ID, reply.TTL),
        json=lambda: _json(reply.header, {"ID": reply.ID, "TTL": reply.TTL}),
        lease_ids=_ID_JSON_KEYS,
    )


@subcommand(GROUP, "timetolive", formats=REPLY_FORMATS)
@_ID
@click.option("--keys", is_flag=True, help="Show the attached keys too.")
def _time_to_live(settings: Settings, lease: int, keys: bool) -> int:
    """Show a lease's remaining time to live.

    Exits with 1 if the lease has ended.
    """
    reply = with_fast_start(settings, lambda client: client.lease_time_to_live(lease, keys=keys))
    write_reply(
        settings,
        reply,
        lambda: _time_to_live_line(reply, keys=keys),
        json=lambda: _json(reply.header, _time_to_live_json(reply)),
        lease_ids=_ID_JSON_KEYS,
    )
    return DONE if reply.TTL > 0 else settings.negative


def _time_to_live_line(reply: LeaseTimeToLiveResponse, *, keys: bool) -> bytes:
    if reply.TTL <= 0:
        return b"lease %016x already expired\n" % reply.ID
    line = b"lease %016x granted with TTL(%ds), remaining(%ds)" % (reply.ID, reply.grantedTTL, reply.TTL)
    return line + (b", attached keys([%s])" % b" ".join(reply.keys) if keys else b"") + b"\n"


def _time_to_live_json(reply: LeaseTimeToLiveResponse) -> dict[str, Any]:
    keys = [replies.json_value(key) for key in reply.keys] or None
    return {"id": reply.ID, "ttl": reply.TTL, "granted-ttl": reply.grantedTTL, "keys": keys}


@subcommand(GROUP, "list", formats=REPLY_FORMATS)
def _list(settings: Settings) -> int:
    """Show the ids of all leases."""
    reply = with_fast_start(settings, lambda client: client.leases())
    write_reply(
        settings,
        reply,
        lambda: (
            b"found %d leases\n" % len(reply.leases)
            + b"".join(b"%016x\n" % lease.ID for lease in reply.leases)
        ),
        json=lambda: _json(reply.header, {"leases": [{"id": lease.ID} for lease in reply.leases]}),
        lease_ids=_ID_JSON_KEYS,
    )
    return DONE


def _json(header: ResponseHeader, fields: dict[str, Any]) -> dict[str, Any]:
    """Build etcdctl's JSON for a lease reply, which has the header's fields at the top level."""
    numbers = ("cluster_id", "member_id", "revision", "raft_term")
    return {**{name: getattr(header, name) for name in numbers}, **fields}
