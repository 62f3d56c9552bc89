"""The `member apply` command, which changes the members to a declared set."""

from collections.abc import Mapping

import click

from clientctl.arguments.flags_and_toml import is_text, parse_interval
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.maintenance.member import GROUP
from clientctl.cli.output.streams import DONE, NEGATIVE, NOT_DONE, say, say_error
from clientctl.cli.settings import Settings
lazy from clientctl.client import Client
lazy from clientctl.tools.members.reconciliation import Superseded, reconcile
lazy from clientctl.tools.members.steps import Blocked, Step
lazy from raftd.shared.settings.configuration import url


def _parse_members(_context: click.Context, _parameter: click.Parameter, text: str) -> dict[str, str]:
    declared: dict[str, str] = {}
    for part in text.split(","):
        name, _, address = part.strip().partition("=")
        try:
            # An empty URL is refused, so a missing name or undecodable text gets the same error.
            address = url(address if name and is_text(part) else "")
        except ValueError:
            raise click.BadParameter(f"{part!r} is not NAME=https://HOST:PORT") from None
        if name in declared or address in declared.values():
            raise click.BadParameter(f"{part!r} repeats a name or a URL; list each member once")
        declared[name] = address
    return declared


@subcommand(GROUP, "apply")
@click.argument("members", metavar="NAME=URL,…", callback=_parse_members)
@click.option("--only-remove", is_flag=True, help="Only remove the members that are not listed.")
@click.option(
    "--wait",
    type=parse_interval,
    default="2m",
    show_default=True,
    metavar="DURATION",
    help="How long to wait for all of the changes to complete.",
)
def _apply(settings: Settings, members: Mapping[str, str], only_remove: bool, wait: float) -> int:
    """Change the members to exactly these, one safe step at a time. List them as in --initial-cluster.

    Start the new nodes before or while this runs, and stop the removed ones afterwards. A listed member is
    never removed, however long it is down. Exits with 3 if no further progress is possible; run it again to
    resume. The cluster records the list, and this command exits with 1 if a later command declares a
    different one.
    """

    async def announce(step: Step) -> None:
        say(str(step))

    async def change(client: Client) -> int:
        try:
            await reconcile(client, members, timeout_s=wait, only_remove=only_remove, before=announce)
        except Blocked as blocked:
            say_error(str(blocked))
            return NEGATIVE if isinstance(blocked, Superseded) else NOT_DONE
        return DONE

    return with_client(settings, change, writes=True, waits=True)
