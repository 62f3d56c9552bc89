"""The commands that inspect servers: `endpoint status`, `health` and `hashkv`."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import click

from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import INT64
from clientctl.cli.output.formats import ROW_FORMATS, write_rows
from clientctl.cli.output.streams import DONE, say, say_error, write, write_line
from clientctl.cli.output.tables import printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.tools.failures import reason_of
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output import replies
lazy from clientctl.cli.output.fields_format import hash_lines, health_lines, status_lines
lazy from clientctl.connection.advertised import urls_to_each_member
lazy from clientctl.connection.cluster_calls import ClusterCalls
lazy from clientctl.connection.link import MAINTENANCE
lazy from clientctl.errors import InvalidRequest, KeyValueError
lazy from raftd.shared.pb.rpc_pb2 import AlarmRequest, AlarmType, HashKVResponse, StatusResponse

_CLUSTER_FLAG = "clientctl.cluster"


def _merge_cluster_flag(context: click.Context, parameter: click.Parameter, value: bool) -> bool:
    """Return True if the flag was given to the command or to its group, as in `endpoint --cluster status`."""
    context.meta[_CLUSTER_FLAG] = value or context.meta.get(_CLUSTER_FLAG, False)
    return bool(context.meta[_CLUSTER_FLAG])


CLUSTER = click.option(
    "--cluster", is_flag=True, callback=_merge_cluster_flag, help="Use all members, not just the endpoints."
)
"""The flag that `servers` takes."""


GROUP = subgroup(root, "endpoint", {"caught-up": "diagnosis.caught_up"})
GROUP.params.append(
    click.Option(["--cluster"], is_flag=True, callback=_merge_cluster_flag, expose_value=False, hidden=True)
)


# A dataclass would import a lazy name that is the type of a field, even in quotes.
type _StatusResponse = StatusResponse
type _HashKVResponse = HashKVResponse


@dataclass(slots=True)
class _Response:
    """One endpoint's response or error."""

    endpoint: str
    status: _StatusResponse | None = None
    counters: dict[str, int] | None = None
    hash: _HashKVResponse | None = None
    name: str = ""
    took_s: float = 0.0
    error: str = ""


@subcommand(GROUP, "status", formats=ROW_FORMATS)
@CLUSTER
def _status(settings: Settings, cluster: bool) -> int:
    """Show version, database size, leader, term and log indexes of each server."""

    async def query(client: FastStartClient, response: _Response) -> None:
        response.status = await client.status(response.endpoint)
        if not settings.as_etcdctl:
            names = await client.member_names(response.endpoint)
            response.name = names.get(response.status.header.member_id, "")
        if settings.write_out == "json" and not settings.as_etcdctl:
            response.counters = await client.counters(response.endpoint)

    responses = _query_each(settings, cluster, query)
    for response in responses:
        if response.error:
            say(f"Failed to get the status of endpoint {response.endpoint} ({response.error})")
    statuses = [(response.endpoint, response.status) for response in responses if response.status]

    def fields() -> bytes:
        return b"".join(status_lines(*pair) for pair in statuses)

    headings = list(replies.STATUS_HEADINGS)
    rows = [replies.status_row(*pair) for pair in statuses]
    if any(response.name for response in responses):
        # Scripts select the fields of the simple format by position, so in that format the name comes last.
        name_column = headings.index("ID") + 1 if settings.write_out == "table" else len(headings)
        headings.insert(name_column, "NAME")
        for row, response in zip(rows, [response for response in responses if response.status], strict=True):
            row.insert(name_column, printable(response.name.encode()))
    write_rows(
        settings,
        headings,
        rows,
        json=lambda: [_status_json(response) for response in responses if response.status],
        fields=fields,
    )
    return settings.not_done if any(response.error for response in responses) else DONE


def _status_json(response: _Response) -> dict[str, Any]:
    fields = {"Endpoint": response.endpoint, "Status": replies.json_value(response.status)}
    if response.name:
        fields["Name"] = response.name
    return {**fields, "Counters": response.counters} if response.counters else fields


@subcommand(GROUP, "health", formats=ROW_FORMATS)
@CLUSTER
def _health(settings: Settings, cluster: bool) -> int:
    """Check each server with a linearizable read. Exits with 3 if one fails, or if an alarm is active."""

    async def query(client: FastStartClient, response: _Response) -> None:
        await client.health(response.endpoint)
        with suppress(KeyValueError):
            response.error = await _active_alarms(client, response.endpoint)

    responses = _query_each(settings, cluster, query)
    if settings.write_out == "json":
        write(replies.json_line([_health_json(response) for response in responses]))
    elif settings.write_out == "fields":
        for response in responses:
            write(health_lines(response.endpoint, replies.duration(response.took_s), response.error))
    elif settings.write_out == "table":
        rows = [
            [
                response.endpoint,
                str(not response.error).lower(),
                replies.duration(response.took_s),
                response.error,
            ]
            for response in responses
        ]
        write(replies.table(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows))
    else:
        for response in responses:
            if response.error:
                say(f"{response.endpoint} is unhealthy: failed to commit proposal: {response.error}")
            else:
                took = replies.duration(response.took_s)
                write_line(f"{response.endpoint} is healthy: successfully committed proposal: took = {took}")
    if any(response.error for response in responses):
        say_error("unhealthy cluster")
        return settings.not_done
    return DONE


async def _active_alarms(client: ClusterCalls, endpoint: str) -> str:
    """Return a server's alarms in etcdctl's wording, or "" if there are none."""
    try:
        alarms = (await client.call_once(MAINTENANCE["Alarm"], AlarmRequest(), endpoint=endpoint)).alarms
    except InvalidRequest:  # a certificate that names no user may still read the leader table
        table = await client.leader_table(endpoint)
        alarms = () if table is None else table.alarms.raised
    names = dict.fromkeys(AlarmType.Name(alarm.alarm) for alarm in alarms)
    return f"Active Alarm(s): {' '.join(names)}" if names else ""


def _health_json(response: _Response) -> dict[str, Any]:
    fields = {
        "endpoint": response.endpoint,
        "health": not response.error,
        "took": replies.duration(response.took_s),
    }
    return {**fields, "error": response.error} if response.error else fields


@subcommand(GROUP, "hashkv", formats=ROW_FORMATS)
@CLUSTER
@click.option("--rev", type=INT64, default=0, help="The last revision to hash; 0 means the latest.")
def _hashkv(settings: Settings, cluster: bool, rev: int) -> int:
    """Show a hash of each server's history. Servers with equal histories have equal hashes."""

    async def query(client: FastStartClient, response: _Response) -> None:
        response.hash = await client.hash_kv(response.endpoint, revision=rev)

    responses = _query_each(settings, cluster, query)
    for response in responses:
        if response.error:
            say(f"Failed to get the hash of endpoint {response.endpoint} ({response.error})")
    hashes = [(response.endpoint, response.hash) for response in responses if response.hash]

    def fields() -> bytes:
        return b"".join(hash_lines(*pair) for pair in hashes)

    write_rows(
        settings,
        ("ENDPOINT", "HASH"),
        [[endpoint, str(reply.hash)] for endpoint, reply in hashes],
        json=lambda: [
            {"Endpoint": endpoint, "HashKV": replies.json_value(reply)} for endpoint, reply in hashes
        ],
        fields=fields,
    )
    return settings.not_done if any(response.error for response in responses) else DONE


async def servers(client: ClusterCalls, settings: Settings, *, cluster: bool) -> Sequence[str]:
    """Return the endpoints that the user gave, or with `cluster` those of all members."""
    if not cluster:
        return settings.endpoints

    # Checking each member's state must work without a quorum.
    member_list = await client.member_list(consistency="serializable")
    return urls_to_each_member(
        [(member.ID, member.clientURLs) for member in member_list.members], member_list.header.cluster_id
    )


def _query_each(
    settings: Settings, cluster: bool, query: Callable[[FastStartClient, _Response], Any]
) -> Sequence[_Response]:
    """Query all endpoints, and return their responses in endpoint order."""

    async def timed_query(client: FastStartClient, response: _Response) -> None:
        start = time.monotonic()
        try:
            await query(client, response)
        except KeyValueError as error:
            response.error = reason_of(error)
        response.took_s = time.monotonic() - start

    async def query_all(client: FastStartClient) -> Sequence[_Response]:
        responses = [_Response(endpoint) for endpoint in await servers(client, settings, cluster=cluster)]
        await client.for_each(partial(timed_query, client), responses)
        return responses

    return with_fast_start(settings, query_all)
