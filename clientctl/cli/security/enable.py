"""The `auth` commands (enable, disable, status)."""

from typing import Any

from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.output.formats import REPLY_FORMATS
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.root import root
from clientctl.cli.security.calls import show
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.remedies import place_of
lazy from clientctl.errors import InvalidRequest
lazy from clientctl.tools.remedies import Command
lazy from raftd.shared import errors

GROUP = subgroup(root, "auth")


@subcommand(GROUP, "enable")
def _enable(settings: Settings) -> int:
    """Enable authentication. The user root must exist, and is granted the root role."""

    async def enable(client: FastStartClient) -> None:
        try:
            await client.call_auth("AuthEnable")
        except InvalidRequest as error:
            if errors.ROOT_USER_NOT_EXIST.matches(error):
                error.add_note(
                    f"Create it first: {place_of(settings).command_line(Command('user add', 'root'))}"
                )
            if not errors.ROOT_ROLE_NOT_EXIST.matches(error):
                raise
            await client.call_auth("RoleAdd", name="root")
            await client.call_auth("UserGrantRole", user="root", role="root")
            await client.call_auth("AuthEnable")

    with_fast_start(settings, enable, writes=True)
    write(b"Authentication Enabled\n")
    return DONE


@subcommand(GROUP, "disable")
def _disable(settings: Settings) -> int:
    """Disable authentication."""
    with_fast_start(settings, lambda client: client.call_auth("AuthDisable"), writes=True)
    write(b"Authentication Disabled\n")
    return DONE


@subcommand(GROUP, "status", formats=REPLY_FORMATS)
def _status(settings: Settings) -> int:
    """Show whether authentication is enabled."""

    def simple(reply: Any) -> bytes:
        is_on = str(reply.enabled).lower()
        return f"Authentication Status: {is_on}\nAuthRevision: {reply.authRevision}\n".encode()

    return show(settings, "AuthStatus", simple)
