"""The verbs auth enable, disable and status, and the calls of etcd's Auth service."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import click

from clientctl.cli.command import subgroup, verb, with_client
from clientctl.cli.output.formats import refuse_formats, write_reply
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.client import Client


def add_verbs(group: click.Group) -> None:
    """Add the verb auth to the root command."""
    auth = subgroup("auth", "Switch the authentication of an etcd on or off.")
    group.add_command(auth)
    verb(auth, "enable")(_enable)
    verb(auth, "disable")(_disable)
    verb(auth, "status")(_status)


async def call(client: "Client", method: str, **fields: object) -> Any:
    """Call a method of the Auth service once, with these fields in its request. Raises what
    `Client.call_once` raises."""
    from google.protobuf.message_factory import GetMessageClass

    from clientctl.errors import InvalidRequest
    from clientctl.user import AUTH, explained

    try:
        return await client.call_once(AUTH[method], GetMessageClass(AUTH[method].input_type)(**fields))
    except InvalidRequest as error:
        raise InvalidRequest(error.code, explained(error)) from None


def show(settings: Settings, method: str, simple: Callable[[Any], bytes], **fields: object) -> int:
    """Do a verb that asks one question. `simple` formats the reply."""
    refuse_formats(settings, "table")
    reply = with_client(settings, lambda client: call(client, method, **fields))
    write_reply(settings, reply, lambda: simple(reply))
    return DONE


def change(settings: Settings, method: str, done: str, **fields: object) -> int:
    """Do a verb that makes one change, and show `done`."""
    refuse_formats(settings, "table")
    reply = with_client(settings, lambda client: call(client, method, **fields), writes=True)
    write_reply(settings, reply, lambda: f"{done}\n".encode("utf-8", "surrogateescape"))
    return DONE


def one_per_line(names: Iterable[str]) -> bytes:
    return "".join(f"{name}\n" for name in names).encode()


def _enable(settings: Settings) -> int:
    """Switch authentication on. The user root has to exist, and gets the role root."""
    from clientctl.errors import InvalidRequest

    async def enable(client: "Client") -> None:
        try:
            await call(client, "AuthEnable")
        except InvalidRequest as error:
            if "root user does not have root role" not in error.text:
                raise
            await call(client, "RoleAdd", name="root")
            await call(client, "UserGrantRole", user="root", role="root")
            await call(client, "AuthEnable")

    with_client(settings, enable, writes=True)
    write(b"Authentication Enabled\n")
    return DONE


def _disable(settings: Settings) -> int:
    """Switch authentication off."""
    with_client(settings, lambda client: call(client, "AuthDisable"), writes=True)
    write(b"Authentication Disabled\n")
    return DONE


def _status(settings: Settings) -> int:
    """Show if authentication is on."""

    def simple(reply: Any) -> bytes:
        is_on = str(reply.enabled).lower()
        return f"Authentication Status: {is_on}\nAuthRevision: {reply.authRevision}\n".encode()

    return show(settings, "AuthStatus", simple)
