"""The `user declare` command, which the Helm chart runs. It is not for people, because it would delete the
users that `deliver` has declared."""

import json
import os
from typing import Final

import click

from clientctl.cli.auth.user import GROUP
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.output.streams import DONE, NOT_DONE, say, say_error, write_line
from clientctl.cli.settings import Settings
lazy from clientctl.client import Client
lazy from clientctl.tools.members.steps import Blocked
lazy from clientctl.tools.users.changes import User, below, deleted_by_hand
lazy from clientctl.tools.users.reconciliation import read_accounts, reconcile_users

WAIT_S: Final = 20.0
"""The Job then starts again, and learns whether it is still that of the release."""


@subcommand(GROUP, "declare", hidden=True)
@click.argument("users")
def _declare(settings: Settings, users: str) -> int:
    """Give the cluster the chart's users, which are listed in JSON, and enable authentication."""
    try:
        declared = [
            User(
                user["name"],
                {below(it["prefix"]): it["access"] for it in user["permissions"]},
                password=os.environ.get(user["passwordVariable"], "").replace("\r", "").replace("\n", ""),
            )
            for user in json.loads(users)
        ]
    except ValueError, KeyError, TypeError:
        raise click.UsageError("USERS is not the chart's list; use `user add` instead") from None

    async def change(client: Client) -> int:
        try:
            # Earlier charts kept no records, and granted all their values at each upgrade.
            await reconcile_users(
                client, declared, WAIT_S, allows=lambda _: True, report=write_line, adopts_as_is=False
            )
        except Blocked as blocked:
            say_error(str(blocked))
            return NOT_DONE
        for text in deleted_by_hand(declared, await read_accounts(client, declared)):
            say(f"Warning: {text}.")
        return DONE

    return with_client(settings, change, writes=True, waits=True)
