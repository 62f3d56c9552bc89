"""The verbs that inspect servers: endpoint status, health and hashkv, version."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from clientctl.cli.admin import caught_up
from clientctl.cli.command import subgroup, verb, with_client
from clientctl.cli.options import INT64
from clientctl.cli.output.formats import refuse_formats, write_rows
from clientctl.cli.output.streams import DONE, plain_reason, say, say_error, write
from clientctl.cli.settings import Settings
from clientctl.config import ETCDCTL_VERSION

if TYPE_CHECKING:
    from clientctl.client import Client
    from raftd.shared.pb.rpc_pb2 import HashKVResponse, StatusResponse

_OF_GROUP = "clientctl.cluster"


def _is_wanted(context: click.Context, parameter: click.Parameter, value: bool) -> bool:
    """Return True if the flag stands at the verb or at its group: `endpoint --cluster status`."""
    context.meta[_OF_GROUP] = value or context.meta.get(_OF_GROUP, False)
    return bool(context.meta[_OF_GROUP])


CLUSTER = click.option(
    "--cluster", is_flag=True, callback=_is_wanted, help="Ask all members, not the endpoints."
)
"""The flag for `servers`."""


def add_verbs(group: click.Group) -> None:
    """Add the verbs endpoint and version to the root command."""
    endpoint = subgroup("endpoint", "Inspect servers.")
    group.add_command(endpoint)
    endpoint.params.append(
        click.Option(["--cluster"], is_flag=True, callback=_is_wanted, expose_value=False, hidden=True)
    )
    verb(endpoint, "status")(CLUSTER(_status))
    verb(endpoint, "health")(CLUSTER(_health))
    revision = click.option("--rev", type=INT64, default=0, help="The last revision to hash; 0: the newest.")
    verb(endpoint, "hashkv")(CLUSTER(revision(_hashkv)))
    caught_up.add_verbs(endpoint)
    verb(group, "version")(_version)


@dataclass(slots=True)
class _Answer:
    """The answer of one endpoint, or the error instead of one."""

    endpoint: str
    status: "StatusResponse | None" = None
    counters: dict[str, int] | None = None
    hash: "HashKVResponse | None" = None
    took_s: float = 0.0
    error: str = ""


def _status(settings: Settings, cluster: bool) -> int:
    """Show version, database size, leader, term and log indexes of each server."""
    from clientctl.cli.output import replies

    refuse_formats(settings, "protobuf")

    async def ask(client: "Client", answer: _Answer) -> None:
        answer.status = await client.status(answer.endpoint)
        if settings.write_out == "json" and not settings.as_etcdctl:
            answer.counters = await client.counters(answer.endpoint)

    answers = _ask_each(settings, cluster, ask)
    for answer in answers:
        if answer.error:
            say(f"Failed to get the status of endpoint {answer.endpoint} ({answer.error})")
    found = [(answer.endpoint, answer.status) for answer in answers if answer.status]

    def fields() -> bytes:
        from clientctl.cli.output.fields_format import status_lines

        return b"".join(status_lines(*one) for one in found)

    write_rows(
        settings,
        replies.STATUS_HEADINGS,
        [replies.status_row(*one) for one in found],
        json=lambda: [_status_json(answer) for answer in answers if answer.status],
        fields=fields,
    )
    return settings.not_done if any(answer.error for answer in answers) else DONE


def _status_json(answer: _Answer) -> dict[str, Any]:
    from clientctl.cli.output import replies

    shown = {"Endpoint": answer.endpoint, "Status": replies.json_value(answer.status)}
    return {**shown, "Counters": answer.counters} if answer.counters else shown


def _health(settings: Settings, cluster: bool) -> int:
    """Do a linearizable read on each server. Exits with 3 if one fails, or there is an alarm."""
    from clientctl.cli.output import replies
    from clientctl.errors import KeyValueError

    refuse_formats(settings, "protobuf")

    async def ask(client: "Client", answer: _Answer) -> None:
        await client.health(answer.endpoint)
        with suppress(KeyValueError):
            answer.error = await _active_alarms(client, answer.endpoint)

    answers = _ask_each(settings, cluster, ask)
    if settings.write_out == "json":
        write(replies.json_line([_health_json(answer) for answer in answers]))
    elif settings.write_out == "fields":
        from clientctl.cli.output.fields_format import health_lines

        for answer in answers:
            write(health_lines(answer.endpoint, replies.duration(answer.took_s), answer.error))
    elif settings.write_out == "table":
        rows = [
            [answer.endpoint, str(not answer.error).lower(), replies.duration(answer.took_s), answer.error]
            for answer in answers
        ]
        write(replies.table(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows))
    else:
        for answer in answers:
            if answer.error:
                say(f"{answer.endpoint} is unhealthy: failed to commit proposal: {answer.error}")
            else:
                took = replies.duration(answer.took_s)
                text = f"{answer.endpoint} is healthy: successfully committed proposal: took = {took}"
                write(replies.simple_lines([[text]]))
    if any(answer.error for answer in answers):
        say_error("unhealthy cluster")
        return settings.not_done
    return DONE


async def _active_alarms(client: "Client", endpoint: str) -> str:
    """Return a server's alarms in etcdctl's words, or nothing."""
    from clientctl.connection.link import MAINTENANCE
    from clientctl.errors import InvalidRequest
    from raftd.shared.pb.rpc_pb2 import AlarmRequest, AlarmType

    try:
        alarms = (await client.call_once(MAINTENANCE["Alarm"], AlarmRequest(), endpoint=endpoint)).alarms
    except InvalidRequest:  # a certificate that names no user may still read the leader table
        table = await client.leader_table(endpoint)
        alarms = () if table is None else table.alarms.raised
    names = dict.fromkeys(AlarmType.Name(it.alarm) for it in alarms)
    return f"Active Alarm(s): {' '.join(names)}" if names else ""


def _health_json(answer: _Answer) -> dict[str, Any]:
    from clientctl.cli.output import replies

    shown = {"endpoint": answer.endpoint, "health": not answer.error, "took": replies.duration(answer.took_s)}
    return {**shown, "error": answer.error} if answer.error else shown


def _hashkv(settings: Settings, cluster: bool, rev: int) -> int:
    """Show a checksum of each server's history. Servers with equal histories have equal checksums."""
    from clientctl.cli.output import replies

    refuse_formats(settings, "protobuf")

    async def ask(client: "Client", answer: _Answer) -> None:
        answer.hash = await client.hash_kv(answer.endpoint, revision=rev)

    answers = _ask_each(settings, cluster, ask)
    for answer in answers:
        if answer.error:
            say(f"Failed to get the hash of endpoint {answer.endpoint} ({answer.error})")
    found = [(answer.endpoint, answer.hash) for answer in answers if answer.hash]

    def fields() -> bytes:
        from clientctl.cli.output.fields_format import hash_lines

        return b"".join(hash_lines(*one) for one in found)

    write_rows(
        settings,
        ("ENDPOINT", "HASH"),
        [[endpoint, str(reply.hash)] for endpoint, reply in found],
        json=lambda: [
            {"Endpoint": endpoint, "HashKV": replies.json_value(reply)} for endpoint, reply in found
        ],
        fields=fields,
    )
    return settings.not_done if any(answer.error for answer in answers) else DONE


def _version(settings: Settings) -> int:
    """Show the versions of clientctl and of its etcd API."""
    from importlib.metadata import version as installed_version

    from raftd.shared.etcd.version import API_VERSION

    if settings.as_etcdctl:
        write(f"etcdctl version: {ETCDCTL_VERSION}.0\nAPI version: {ETCDCTL_VERSION}\n".encode())
        return DONE
    write(f"clientctl version: {installed_version('raftd')}\nAPI version: {API_VERSION}\n".encode())
    return DONE


async def servers(client: "Client", settings: Settings, *, cluster: bool) -> Sequence[str]:
    """Return the endpoints that the user gave, or with `cluster` those of all members."""
    if not cluster:
        return settings.endpoints
    # To ask each member how it is, nobody needs a majority of them.
    listed = await client.member_list(consistency="serializable")
    return [url for member in listed.members for url in member.clientURLs]


def _ask_each(
    settings: Settings, cluster: bool, ask: "Callable[[Client, _Answer], Any]"
) -> Sequence[_Answer]:
    """Ask all endpoints at once, and return their answers in the order of the endpoints."""
    import trio

    from clientctl.errors import KeyValueError

    async def one(client: "Client", answer: _Answer) -> None:
        start = trio.current_time()
        try:
            await ask(client, answer)
        except KeyValueError as error:
            answer.error = plain_reason(str(error))
        answer.took_s = trio.current_time() - start

    async def all_of_them(client: "Client") -> Sequence[_Answer]:
        answers = [_Answer(endpoint) for endpoint in await servers(client, settings, cluster=cluster)]
        async with trio.open_nursery() as nursery:
            for answer in answers:
                nursery.start_soon(one, client, answer)
        return answers

    return with_client(settings, all_of_them)
