"""The `user` commands, which manage users."""

import click

from clientctl.cli import passwords
from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import parse_text
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, NOT_DONE, say_error, write
from clientctl.cli.root import root
from clientctl.cli.security.calls import change, one_per_line, show
from clientctl.cli.security.role import simple_role
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.tools.users.passwords import change_password
lazy from raftd.shared.pb.auth_pb2 import AuthUserGetResponse

_NO_PASSWORD_HINT = ", or --no-password for a user with a certificate"
_USER = click.argument("user", callback=parse_text)
_ROLE = click.argument("role", callback=parse_text)
_INTERACTIVE = click.option(
    "--interactive",
    is_flag=True,
    flag_value=True,
    default=True,
    help="Ask for the password twice; =false reads it once from standard input.",
)


GROUP = subgroup(
    root,
    "user",
    {"may": "security.user_permissions", "declare": "security.user_declaration"},
)


@subcommand(GROUP, "add", formats=REPLY_FORMATS)
@click.argument("user", callback=parse_text, metavar="USER[:PASSWORD]")
@_INTERACTIVE
@click.option("--new-user-password", callback=parse_text, metavar="PASSWORD", help="The password.")
@click.option("--no-password", is_flag=True, help="No password: the user authenticates by certificate.")
def _add(
    settings: Settings, user: str, interactive: bool, new_user_password: str | None, no_password: bool
) -> int:
    """Add a user. With --no-password or --new-user-password, the name may contain colons."""
    name, separator, password = user.partition(":")
    if no_password or new_user_password:
        name = user
        password = "" if no_password else str(new_user_password)
    if not name:
        raise click.UsageError("empty user name is not allowed")
    if not settings.as_etcdctl:
        if no_password and new_user_password is not None:
            raise click.UsageError("--no-password and --new-user-password are mutually exclusive")
        if not (password or no_password) and (separator or new_user_password is not None):
            raise click.UsageError(f"the password is empty; give one{_NO_PASSWORD_HINT}")
    if not (separator or no_password or new_user_password):
        password = _read_password(settings, name, interactive=interactive, or_else=_NO_PASSWORD_HINT)
    options = {"no_password": no_password}
    return change(settings, "UserAdd", f"User {name} created", name=name, password=password, options=options)


@subcommand(GROUP, "delete", formats=REPLY_FORMATS)
@_USER
def _delete(settings: Settings, user: str) -> int:
    """Delete a user."""
    return change(settings, "UserDelete", f"User {user} deleted", name=user)


@subcommand(GROUP, "get", formats=REPLY_FORMATS)
@_USER
@click.option("--detail", is_flag=True, help="Show the permissions of the user's roles too.")
def _get(settings: Settings, user: str, detail: bool) -> int:
    """Show the roles of a user."""

    async def get(client: FastStartClient) -> tuple[AuthUserGetResponse, bytes]:
        user_reply = await client.call_auth("UserGet", name=user)
        roles = []
        if detail:
            for role in user_reply.roles:
                reply = await client.call_auth("RoleGet", role=role)
                roles += [b"\n", simple_role(settings, role, reply)]
        return user_reply, b"".join(roles)

    user_reply, roles = with_fast_start(settings, get)
    if detail:
        write(f"User: {user}\n".encode() + roles)
    else:
        write_reply(
            settings,
            user_reply,
            lambda: f"User: {user}\n{' '.join(('Roles:', *user_reply.roles))}\n".encode(),
        )
    return DONE


@subcommand(GROUP, "list", formats=REPLY_FORMATS)
def _list(settings: Settings) -> int:
    """Show the names of all users."""
    return show(settings, "UserList", lambda reply: one_per_line(reply.users))


@subcommand(GROUP, "passwd", formats=REPLY_FORMATS)
@_USER
@_INTERACTIVE
def _change_password(settings: Settings, user: str, interactive: bool) -> int:
    """Change the password of a user."""
    password = _read_password(settings, user, interactive=interactive)
    if settings.as_etcdctl:
        return change(settings, "UserChangePassword", "Password updated", name=user, password=password)
    reply = with_client(settings, lambda client: change_password(client, user, password), writes=True)
    if reply is None:
        remedy = "add another user with the root role" if user == "root" else "delete it, and add it again"
        say_error(f"{user} was added without a password, and cannot be given one; {remedy}")
        return NOT_DONE
    write_reply(settings, reply, lambda: b"Password updated\n")
    return DONE


@subcommand(GROUP, "grant-role", formats=REPLY_FORMATS)
@_USER
@_ROLE
def _grant_role(settings: Settings, user: str, role: str) -> int:
    """Grant a role to a user."""
    return change(settings, "UserGrantRole", f"Role {role} is granted to user {user}", user=user, role=role)


@subcommand(GROUP, "revoke-role", formats=REPLY_FORMATS)
@_USER
@_ROLE
def _revoke_role(settings: Settings, user: str, role: str) -> int:
    """Revoke a role from a user."""
    return change(
        settings, "UserRevokeRole", f"Role {role} is revoked from user {user}", name=user, role=role
    )


def _read_password(settings: Settings, user: str, *, interactive: bool, or_else: str = "") -> str:
    """Return the password that the user gives twice, or a line of standard input. Raises UsageError, which
    also offers `or_else` if there is no input."""
    if not interactive:
        line = passwords.read_line()
        # Split as bytes, so that only ASCII whitespace separates words.
        if not (words := line.encode("utf-8", "surrogateescape").split()):
            raise click.UsageError("empty password")
        return passwords.checked(words[0].decode("utf-8", "surrogateescape") if settings.as_etcdctl else line)
    password = passwords.ask(f"Password of {user}")
    repeated = password and passwords.ask(f"Type password of {user} again for confirmation")
    if not repeated:
        raise click.UsageError(
            "cannot prompt for the password without a terminal: give it twice on standard input, or once "
            f"with --interactive=false{or_else}"
        )
    if password != repeated:
        raise click.UsageError("given passwords are different")
    return passwords.checked(password)
