"""The `member` commands, which list and change the cluster's membership."""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import click

from clientctl.arguments.flags_and_toml import is_text
from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import parse_text
from clientctl.cli.output.formats import ALL_FORMATS, REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE
from clientctl.cli.output.tables import printable
from clientctl.cli.remedies import place_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.tools.remedies import Command
lazy from clientctl.arguments.endpoints import parse_endpoint
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.connection.advertised import urls_to_cluster
lazy from clientctl.connection.link import CLUSTER
lazy from clientctl.errors import KeyValueError
lazy from clientctl.tools.machines.raftd_python.toml_text import as_toml
lazy from raftd.shared import errors
lazy from raftd.shared.pb.rpc_pb2 import Member, MemberAddRequest, MemberAddResponse, MemberListResponse

_PEER_URLS = click.option(
    "--peer-urls",
    required=True,
    callback=parse_text,
    metavar="URL,…",
    help="URLs at which the other members reach it.",
)
_MEMBER = click.argument("member", metavar="ID|NAME")


GROUP = subgroup(root, "member", {"apply": "maintenance.member_apply"})
_CONSISTENCIES = click.Choice(["l", "s", "linearizable", "serializable"])


@subcommand(GROUP, "list", formats=ALL_FORMATS)
@click.option(
    "--consistency", type=_CONSISTENCIES, default="l", help="Linearizable (l) or serializable (s) read."
)
def _list(settings: Settings, consistency: str) -> int:
    """Show the members of the cluster."""

    async def ask(client: FastStartClient) -> MemberListResponse:
        linearizable = consistency.startswith("l")
        return await client.member_list(consistency="linearizable" if linearizable else "serializable")

    reply = with_fast_start(settings, ask)
    write_reply(
        settings,
        reply,
        lambda: replies.simple_lines(replies.member_rows(reply)),
        json=lambda: replies.member_json(reply, hex=settings.hex),
        table=lambda: replies.table(replies.MEMBER_HEADINGS, replies.member_rows(reply)),
    )
    return DONE


@subcommand(GROUP, "add", formats=REPLY_FORMATS)
@click.argument("name")
@_PEER_URLS
@click.option(
    "--learner",
    is_flag=True,
    help="Add it as a learner, which becomes a voter only when you run `member promote`.",
)
def _add(settings: Settings, name: str, peer_urls: str, learner: bool) -> int:
    """Add a member, and show how to start it. It becomes a voter automatically once it has caught up."""

    sent_name = name if is_text(name) else ""

    async def add(client: FastStartClient) -> Any:
        if not settings.as_etcdctl:
            _check_name_is_unused(settings, name, await client.member_list())
        return await client.member_add(peer_urls.split(","), learner=learner, name=sent_name)

    reply = with_fast_start(settings, add, writes=True)
    as_learner = " as learner " if learner else " "
    _show_reply(
        settings,
        reply,
        f"Member {reply.member.ID:16x} added{as_learner}to cluster {reply.header.cluster_id:16x}\n",
        _start_settings(settings, name, reply.member, reply.members),
    )
    return DONE


def _check_name_is_unused(settings: Settings, name: str, listed: MemberListResponse) -> None:
    """Raise click's UsageError if a member has this name already, because the new one could not join."""
    if any(member.name == name for member in listed.members):
        remedy = place_of(settings).format(
            ("run ", Command("member replace", name), " if the existing one is lost")
        )
        raise click.UsageError(
            f"a member named {name} already exists: give the new one another name, or {remedy}"
        )


def _start_settings(settings: Settings, name: str, added: Member, members: Sequence[Member]) -> str:
    """Return the etcd environment variables for starting the new member. Unless this runs as etcdctl, the
    same settings follow for a configuration file, as comments, so that a shell can still evaluate the
    lines."""
    initial_cluster = [
        f"{name if member.ID == added.ID else member.name}={url}"
        for member in members
        if member.name or member.ID == added.ID
        for url in member.peerURLs
    ]
    peer_urls = ",".join(added.peerURLs)
    file_settings = {
        "listen-peer-urls": peer_urls,
        "initial-advertise-peer-urls": peer_urls,
        "initial-cluster": ",".join(initial_cluster),
        "initial-cluster-state": "existing",
    }
    heading = f"Or, in /etc/raftd/{name}.toml, with its client URLs, certificates and initial-cluster-token:"
    comments = () if settings.as_etcdctl else (heading, *as_toml(file_settings).splitlines())
    return "\n".join(
        (
            f'ETCD_NAME="{name}"',
            f'ETCD_INITIAL_CLUSTER="{",".join(initial_cluster)}"',
            f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{peer_urls}"',
            'ETCD_INITIAL_CLUSTER_STATE="existing"',
            *(f"#{line}" for line in comments),
        )
    )


@subcommand(GROUP, "remove", formats=REPLY_FORMATS)
@_MEMBER
def _remove(settings: Settings, member: str) -> int:
    """Remove a member. Its node stops."""
    return _change_member(
        settings, member, lambda client, target: client.member_remove(target.ID), "removed from"
    )


@subcommand(GROUP, "update", formats=REPLY_FORMATS)
@_MEMBER
@_PEER_URLS
def _update(settings: Settings, member: str, peer_urls: str) -> int:
    """Change a member's peer URLs."""
    urls = peer_urls.split(",")
    return _change_member(
        settings, member, lambda client, target: client.member_update(target.ID, urls), "updated in"
    )


@subcommand(GROUP, "promote", formats=REPLY_FORMATS)
@_MEMBER
def _promote(settings: Settings, member: str) -> int:
    """Promote a learner that has caught up to a voter."""
    return _change_member(
        settings, member, lambda client, target: client.member_promote(target.ID), "promoted in"
    )


@subcommand(GROUP, "replace", formats=REPLY_FORMATS)
@_MEMBER
def _replace(settings: Settings, member: str) -> int:
    """Replace a member that lost its data: remove it, and add a new one with the same peer URLs.

    Start its node with an empty data directory, before or after this command.
    """

    async def replace(client: Client) -> Any:
        deliver = Command("deliver", "--replace", member)
        add = Command("member add", member, "--peer-urls", "URL")
        remedy = place_of(settings).format((". If it was removed, add it again: run ", deliver, ", or ", add))
        target = find_member(await client.member_list(), member, remedy=remedy)
        return target, await replaced(client, target)

    lost, reply = with_client(settings, replace, writes=True)
    _show_reply(
        settings,
        reply,
        f"Member {lost.ID:16x} replaced by {reply.member.ID:16x} in cluster {reply.header.cluster_id:16x}\n",
        _start_settings(settings, lost.name, reply.member, reply.members),
    )
    return DONE


async def replaced(client: Client, lost: Member) -> MemberAddResponse:
    """Remove a member, and add a new one with the same peer URLs. Raises KeyValueError."""
    removed = await client.member_remove(lost.ID)
    request = MemberAddRequest(peerURLs=lost.peerURLs, name=lost.name)
    endpoints = _other_endpoints(client.endpoints, lost, removed.members, removed.header.cluster_id)
    endpoints = await client.race.live_first(endpoints)
    for endpoint in endpoints:
        try:
            reply: MemberAddResponse = await client.call_once(
                CLUSTER["MemberAdd"], request, endpoint=endpoint
            )
            return reply
        except KeyValueError as error:
            # The request may have gone to the removed node, which stops. If the member was added anyway, the
            # next endpoint reports that its URLs already exist.
            if error.code != errors.UNAVAILABLE or endpoint is endpoints[-1]:
                raise
    raise AssertionError("the only member cannot be removed")


def _other_endpoints(
    endpoints: Sequence[str], lost: Member, remaining: Sequence[Member], cluster_id: int
) -> Sequence[str]:
    """Return the endpoints other than the lost member's, followed by the remaining members' client URLs, in
    case all given endpoints belong to the lost member."""
    lost_addresses = {parse_endpoint(url) for url in lost.clientURLs}
    other_endpoints = [endpoint for endpoint in endpoints if parse_endpoint(endpoint) not in lost_addresses]
    return [
        *other_endpoints,
        *urls_to_cluster([url for member in remaining for url in member.clientURLs], cluster_id),
    ]


def _change_member(
    settings: Settings,
    member: str,
    change: Callable[[FastStartClient, Member], Awaitable[Any]],
    verb_phrase: str,
) -> int:

    async def find_and_change(client: FastStartClient) -> Any:
        listed = await client.member_list()
        target = find_member(listed, member, is_id=settings.as_etcdctl)
        return target, await change(client, target)

    target, reply = with_fast_start(settings, find_and_change, writes=True)
    name = f" ({printable(target.name.encode())})" if target.name and not settings.as_etcdctl else ""
    _show_reply(
        settings, reply, f"Member {target.ID:16x}{name} {verb_phrase} cluster {reply.header.cluster_id:16x}"
    )
    return DONE


def find_member(listed: MemberListResponse, member: str, *, is_id: bool = False, remedy: str = "") -> Member:
    """Find a member by name, or by id as `member list` prints it.

    Raises click's UsageError, which ends with `remedy`, if there is none. With `is_id`, an unknown id is
    returned for the server to reject.
    """
    for candidate in listed.members:
        if member.lower() == f"{candidate.ID:x}" or (member and member == candidate.name):
            return candidate
    if is_id and re.fullmatch("[0-9a-fA-F]{1,16}", member):
        return Member(ID=int(member, 16))
    # A new or replaced member has no name until it starts.
    member_names = ", ".join(
        candidate.name or f"{candidate.ID:x} (not started yet)" for candidate in listed.members
    )
    raise click.UsageError(f"there is no member {member}; the members are {member_names}{remedy}")


def _show_reply(settings: Settings, reply: Any, *lines: str) -> None:
    write_reply(
        settings,
        reply,
        lambda: "".join(f"{line}\n" for line in lines).encode("utf-8", "surrogateescape"),
        json=lambda: replies.member_json(reply, hex=settings.hex),
    )
