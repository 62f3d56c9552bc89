"""The `alarm` commands, which list and clear the cluster's alarms."""

from typing import TYPE_CHECKING

import click

from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.output.formats import write_reply
from clientctl.cli.output.streams import DONE, say
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.client import Client
    from raftd.shared.pb.rpc_pb2 import AlarmMember, AlarmResponse


def add_commands(group: click.Group) -> None:
    """Add `alarm` to the root command."""
    alarm = subgroup("alarm", "List or clear alarms, such as NOSPACE.")
    group.add_command(alarm)
    subcommand(alarm, "list")(_list)
    subcommand(alarm, "disarm")(_disarm)


def _list(settings: Settings) -> int:
    """List the alarms. While a NOSPACE alarm is active, the cluster accepts no new data."""
    _show(settings, with_client(settings, lambda client: client.alarm_list()))
    return DONE


def _disarm(settings: Settings) -> int:
    """Clear all alarms, and list them. Exits with 3 if one remains because its cause persists."""

    async def disarm(client: "Client") -> "tuple[AlarmResponse, AlarmResponse]":
        return await client.alarm_disarm(), await client.alarm_list()

    cleared, left = with_client(settings, disarm)
    _show(settings, cleared)
    for alarm in left.alarms:
        say(f"{_line(alarm)}is still raised: the member's data exceeds its quota, or its disk is full")
    return settings.not_done if left.alarms else DONE


def _show(settings: Settings, reply: "AlarmResponse") -> None:
    from clientctl.cli.output import replies

    rows = [[f"{alarm.memberID:x}", _name(alarm)] for alarm in reply.alarms]
    write_reply(
        settings,
        reply,
        lambda: replies.simple_lines([_line(alarm)] for alarm in reply.alarms),
        table=lambda: replies.table(("MEMBER", "ALARM"), rows),
    )


def _line(alarm: "AlarmMember") -> str:
    """Format an alarm as etcdctl does, with a trailing space. A member id of 0 is omitted."""
    member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
    return f"{member}alarm:{_name(alarm)} "


def _name(alarm: "AlarmMember") -> str:
    from raftd.shared.pb.rpc_pb2 import AlarmType

    return AlarmType.Name(alarm.alarm)
