"""The `alarm` commands, which list and clear the cluster's alarms."""

from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.output.formats import ALL_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, say
from clientctl.cli.output.tables import printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output import replies
lazy from raftd.shared.pb.rpc_pb2 import AlarmMember, AlarmResponse, AlarmType

GROUP = subgroup(root, "alarm")


@subcommand(GROUP, "list", formats=ALL_FORMATS)
def _list(settings: Settings) -> int:
    """List the alarms. While a NOSPACE alarm is active, the cluster accepts no new data."""

    async def listed(client: FastStartClient) -> tuple[AlarmResponse, dict[int, str]]:
        reply = await client.alarm_list()
        return reply, await _member_names(client, settings, reply)

    _show(settings, *with_fast_start(settings, listed))
    return DONE


@subcommand(GROUP, "disarm", formats=ALL_FORMATS)
def _disarm(settings: Settings) -> int:
    """Clear all alarms, and list them. Exits with 3 if one remains because its cause persists."""

    async def disarm(client: FastStartClient) -> tuple[AlarmResponse, AlarmResponse, dict[int, str]]:
        cleared = await client.alarm_disarm()
        remaining = await client.alarm_list()
        return cleared, remaining, await _member_names(client, settings, cleared, remaining)

    cleared, remaining, names = with_fast_start(settings, disarm)
    _show(settings, cleared, names)
    for alarm in remaining.alarms:
        say(f"{_line(alarm, names)}is still raised: the member's data exceeds its quota, or its disk is full")
    return settings.not_done if remaining.alarms else DONE


async def _member_names(
    client: FastStartClient, settings: Settings, *replies: AlarmResponse
) -> dict[int, str]:
    """Return the names to show beside the members' ids; etcdctl shows none."""
    if settings.as_etcdctl or not any(reply.alarms for reply in replies):
        return {}
    return {member: printable(name.encode()) for member, name in (await client.member_names()).items()}


def _show(settings: Settings, reply: AlarmResponse, names: dict[int, str]) -> None:
    rows = [[f"{alarm.memberID:x}", _name(alarm)] for alarm in reply.alarms]
    headings = ["MEMBER", "ALARM"]
    if names:
        headings.append("NAME")
        rows = [[*row, names.get(alarm.memberID, "")] for row, alarm in zip(rows, reply.alarms, strict=True)]
    write_reply(
        settings,
        reply,
        lambda: replies.simple_lines([_line(alarm, names)] for alarm in reply.alarms),
        table=lambda: replies.table(headings, rows),
    )


def _line(alarm: AlarmMember, names: dict[int, str]) -> str:
    """Format an alarm as etcdctl does, with a trailing space, and then its member's name. A member id of 0 is
    omitted."""
    member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
    name = f"name:{names[alarm.memberID]} " if names.get(alarm.memberID) else ""
    return f"{member}alarm:{_name(alarm)} {name}"


def _name(alarm: AlarmMember) -> str:
    return AlarmType.Name(alarm.alarm)
