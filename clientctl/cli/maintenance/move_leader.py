"""The `move-leader` command."""

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.maintenance.member import find_member
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE
from clientctl.cli.output.tables import printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.arguments.endpoints import AdvertisedUrl
lazy from clientctl.client import Client
lazy from clientctl.connection.link import MAINTENANCE
lazy from clientctl.errors import KeyValueError, NotDone, OutcomeUnknown
lazy from raftd.shared import errors
lazy from raftd.shared.pb.rpc_pb2 import (
    MemberListResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    StatusRequest,
)


@subcommand(root, "move-leader", formats=REPLY_FORMATS)
@click.argument("member", metavar="ID|NAME")
def _move_leader(settings: Settings, member: str) -> int:
    """The endpoints may be any servers of the cluster; the current leader is found automatically."""

    async def move(client: Client) -> tuple[str, str, MoveLeaderResponse]:
        listed = await client.member_list()
        target = find_member(listed, member, is_id=True).ID
        leader, endpoint = await _leader(client, listed)
        request = MoveLeaderRequest(targetID=target)
        reply = await client.call_once(MAINTENANCE["MoveLeader"], request, endpoint=endpoint)
        names = {
            member.ID: f" ({printable(member.name.encode())})"
            for member in listed.members
            if not settings.as_etcdctl
        }
        return f"{leader:x}{names.get(leader, '')}", f"{target:x}{names.get(target, '')}", reply

    leader, target, reply = with_client(settings, move, writes=True)
    write_reply(settings, reply, lambda: f"Leadership transferred from {leader} to {target}\n".encode())
    return DONE


async def _leader(client: Client, listed: MemberListResponse) -> tuple[int, str]:
    """Return the leader's id and an address for it: an endpoint that is the leader or a proxy, or else the
    leader's client URL. Raises `NotDone` if there is no leader."""
    failure: KeyValueError = NotDone(*errors.NO_LEADER)
    cluster_id = listed.header.cluster_id
    urls = {member.ID: member.clientURLs[:1] for member in listed.members}
    for endpoint in await client.race.live_first(client.endpoints):
        try:
            status = await client.status(endpoint)
            if status.leader and status.leader == status.header.member_id:
                return status.leader, AdvertisedUrl(endpoint, cluster_id, status.leader)
            # Popping the URL means that it is tried only once.
            for client_url in urls.pop(status.leader, []):
                url = AdvertisedUrl(client_url, cluster_id, status.leader)
                # Check that this machine reaches the leader at that URL. If not, a later endpoint may be the
                # leader or a proxy.
                await client.call_once(MAINTENANCE["Status"], StatusRequest(), endpoint=url)
                return status.leader, url
        except KeyValueError as error:
            failure = NotDone.from_status(error.as_status()) if isinstance(error, OutcomeUnknown) else error
    raise failure
