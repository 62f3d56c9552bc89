"""The `user declare` command, which the Helm chart runs. It is not meant to be run by hand, because it would
delete the users that `deliver` has declared."""

import json
import os
from collections.abc import Mapping
from typing import Any, Final

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error, write_line
from clientctl.cli.passwords import checked
from clientctl.cli.security.user import GROUP
from clientctl.cli.settings import Settings
lazy from clientctl.client import Client
lazy from clientctl.tools.members.steps import Blocked
lazy from clientctl.tools.users.changes import User, below
lazy from clientctl.tools.users.chart import declare_users

WAIT_S: Final = 20.0
"""How long the command waits for the cluster. After that, the chart's Job starts again, and checks whether it
still belongs to the current Helm release."""


@subcommand(GROUP, "declare", hidden=True)
@click.argument("users")
def _declare(settings: Settings, users: str) -> int:
    """Give the cluster the chart's users, which are listed in JSON, and enable authentication."""
    try:
        declared = [_user(entry) for entry in json.loads(users)]
    except ValueError, KeyError, TypeError:
        raise click.UsageError("USERS is not the chart's list; use `user add` instead") from None

    async def change(client: Client) -> int:
        try:
            await declare_users(
                client, declared, WAIT_S, report=write_line, warn=lambda text: say(f"Warning: {text}.")
            )
        except Blocked as blocked:
            say_error(str(blocked))
            return NOT_DONE
        return DONE

    return with_client(settings, change, writes=True, waits=True)


def _user(entry: Mapping[str, Any]) -> User:
    """Build a declared user from one entry of the declaration. Raises click's UsageError, KeyError or
    TypeError."""
    name, variable = entry["name"], entry["passwordVariable"]
    password = os.environ.get(variable, "").replace("\r", "").replace("\n", "")
    if variable and not password:
        raise click.UsageError(f"the passwordSecret of {name} is empty; set it, or remove it from the values")
    permissions: dict[tuple[bytes, bytes], str] = {}
    for permission in entry["permissions"]:
        if not (permission.get("all") or permission["prefix"]):
            raise click.UsageError(f"a prefix of {name} is empty; if you mean all keys, write `all: true`")
        keys = below(permission.get("prefix", ""))
        access = permission["access"]
        # Two different kinds of access to the same keys add up to both.
        permissions[keys] = access if permissions.get(keys, access) == access else "readwrite"
    return User(name, permissions, password=password and checked(password))
