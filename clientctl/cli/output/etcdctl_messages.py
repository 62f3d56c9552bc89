"""Exit statuses and messages for usage errors when invoked as etcdctl."""

from collections.abc import Mapping
from typing import Final

import click

from clientctl.cli.output.formats import UnsupportedFormat
from clientctl.cli.output.streams import (
    ETCDCTL_BAD_ARGUMENTS,
    ETCDCTL_BAD_FEATURE,
    ETCDCTL_ERROR,
    ETCDCTL_INVALID_INPUT,
)
from clientctl.cli.parsing import InvalidInput, UnknownCommand, UnknownFlag

_ARGUMENT_COUNT_ERRORS: Final[Mapping[str, str]] = {
    "compaction": "compaction command needs 1 argument",
    "del": "del command needs one argument as key and an optional argument as range_end",
    "elect": "elect takes one election name argument and an optional proposal argument",
    "get": "get command needs one argument as key and an optional argument as range_end",
    "lease grant": "lease grant command needs TTL argument",
    "lease keep-alive": "lease keep-alive command needs lease ID as argument",
    "lease revoke": "lease revoke command needs 1 argument",
    "lease timetolive": "lease timetolive command needs lease ID as argument",
    "lock": "lock takes a lock name argument and an optional command to execute",
    "make-mirror": "make-mirror takes one destination argument",
    "member promote": "member ID is not provided",
    "member remove": "member ID is not provided",
    "member update": "member ID is not provided",
    "move-leader": "move-leader command needs 1 argument",
    "put": "put command needs 1 argument and input from stdin or 2 arguments",
    "role add": "role add command requires role name as its argument",
    "role delete": "role delete command requires role name as its argument",
    "role get": "role get command requires role name as its argument",
    "role grant-permission": (
        "role grant command requires role name, permission type, and key [endkey] as its argument"
    ),
    "role list": "role list command requires no arguments",
    "role revoke-permission": (
        "role revoke-permission command requires role name and key [endkey] as its argument"
    ),
    "snapshot save": "snapshot save expects one argument",
    "snapshot status": "snapshot status requires exactly one argument",
    "snapshot restore": "snapshot restore requires exactly one argument",
    "txn": "txn command does not accept argument",
    "user add": "user add command requires user name as its argument",
    "user delete": "user delete command requires user name as its argument",
    "user get": "user get command requires user name as its argument",
    "user grant-role": "user grant command requires user name and role name as its argument",
    "user list": "user list command requires no arguments",
    "user passwd": "user passwd command requires user name as its argument",
    "user revoke-role": "user revoke-role requires user name and role name as its argument",
    "watch": "bad number of arguments",
}
"""etcdctl's message for a wrong number of arguments, by command."""


def usage_error(error: click.ClickException) -> tuple[int, str]:
    """Return the exit status and the message for a usage error."""
    context = error.ctx if isinstance(error, click.UsageError) else None
    path = context.command_path if context is not None else "etcdctl"
    text = " ".join(error.format_message().split()).rstrip(".")
    match error:
        case UnsupportedFormat():
            return ETCDCTL_BAD_FEATURE, f"{error.write_out} not supported as output format"
        case UnknownCommand():
            nearest = f"\n\nDid you mean this?\n\t{error.nearest}\n" if error.nearest else ""
            return (
                ETCDCTL_ERROR,
                f'unknown command "{error.name}" for "{path}"{nearest}\nRun \'{path} --help\' for usage.',
            )
        case UnknownFlag():
            if error.name.startswith("--"):
                return ETCDCTL_ERROR, f"unknown flag: {error.name}"
            return ETCDCTL_ERROR, f"unknown shorthand flag: '{error.name[1:2]}' in {error.name}"
        case click.MissingParameter(param=click.Argument()):
            return ETCDCTL_BAD_ARGUMENTS, _ARGUMENT_COUNT_ERRORS.get(path.partition(" ")[2], text)
        case click.MissingParameter():
            return ETCDCTL_BAD_ARGUMENTS, text
        case InvalidInput():
            return ETCDCTL_INVALID_INPUT, text
        case click.BadParameter(param=click.Option(type=click.Choice())):
            return ETCDCTL_BAD_FEATURE, text
        case click.BadParameter(param=click.Option(name="_write_out")):
            return ETCDCTL_BAD_FEATURE, "unsupported output format"
        # etcdctl treats invalid values of these flags as bad arguments.
        case click.BadParameter(param=click.Option(name="lease" | "_cacert" | "_cert" | "_key")):
            return ETCDCTL_BAD_ARGUMENTS, text
        case click.BadParameter(param=click.Option()) | click.BadOptionUsage():
            return ETCDCTL_ERROR, text
        case _:
            has_extra_argument = text.startswith("Got unexpected extra argument")
            return ETCDCTL_BAD_ARGUMENTS, _ARGUMENT_COUNT_ERRORS.get(
                path.partition(" ")[2], text
            ) if has_extra_argument else text
