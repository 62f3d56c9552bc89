"""The `help` command, and the placeholders `etcdctl` and `migrate`, which only print a message."""

import click

from clientctl.cli.command import subcommand
from clientctl.cli.output.streams import DONE, write_line
from clientctl.cli.parsing import UnknownCommand, nearest
from clientctl.cli.root import root
from clientctl.cli.settings import Settings


@subcommand(root, "help")
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
def _help(settings: Settings, words: tuple[str, ...]) -> int:
    context = click.get_current_context().find_root()
    for word in words:
        group = context.command
        command = group.get_command(context, word) if isinstance(group, click.Group) else None
        if command is None:
            known = group.list_commands(context) if isinstance(group, click.Group) else []
            raise UnknownCommand(word, nearest(word, known), context)
        context = click.Context(command, parent=context, info_name=word)
    write_line(f"{context.get_help()}")
    return DONE


@subcommand(root, "etcdctl", context_settings={"ignore_unknown_options": True})
@click.argument("arguments", metavar="COMMAND...", nargs=-1, type=click.UNPROCESSED)
def _etcdctl(settings: Settings, arguments: tuple[str, ...]) -> int:
    """This must be the first argument."""
    raise click.UsageError("this must come before all flags: clientctl etcdctl --endpoints …")


@subcommand(root, "migrate", hidden=True)
@click.option("--data-dir", expose_value=False)
@click.option("--wal-dir", expose_value=False)
@click.option("--transformer", expose_value=False)
@click.option("--no-ttl", is_flag=True, expose_value=False)
def _migrate(settings: Settings) -> int:
    raise click.UsageError(
        "API v2 data is not supported: migrate it with the etcdctl of etcd 3.4, and take a snapshot"
    )
