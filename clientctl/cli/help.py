"""The verb help, and the words etcdctl and migrate, which only have a message."""

import click

from clientctl.cli.command import verb
from clientctl.cli.output.streams import DONE, write_line
from clientctl.cli.parsing import UnknownVerb, nearest
from clientctl.cli.settings import Settings


def add_verbs(group: click.Group) -> None:
    """Add the verbs help, etcdctl and migrate to the root command."""
    verb(group, "help")(click.argument("words", metavar="[VERB]...", nargs=-1)(_help))
    rest = click.argument("arguments", metavar="VERB...", nargs=-1, type=click.UNPROCESSED)
    verb(group, "etcdctl", context_settings={"ignore_unknown_options": True})(rest(_etcdctl))
    flags = ("--data-dir", "--wal-dir", "--transformer")
    migrate = verb(group, "migrate", hidden=True)(_migrate)
    migrate.params += [click.Option([flag], expose_value=False) for flag in flags]
    migrate.params.append(click.Option(["--no-ttl"], is_flag=True, expose_value=False))


def _help(settings: Settings, words: tuple[str, ...]) -> int:
    """Show the help of a verb, or of the program."""
    context = click.get_current_context().find_root()
    for word in words:
        group = context.command
        found = group.get_command(context, word) if isinstance(group, click.Group) else None
        if found is None:
            known = group.list_commands(context) if isinstance(group, click.Group) else []
            raise UnknownVerb(word, nearest(word, known), context)
        context = click.Context(found, parent=context, info_name=word)
    write_line(f"{context.get_help()}")
    return DONE


def _etcdctl(settings: Settings, arguments: tuple[str, ...]) -> int:
    """Run a verb with the exit statuses and messages of etcdctl. This word stands before all others."""
    raise click.UsageError("this word stands before all flags: clientctl etcdctl --endpoints …")


def _migrate(settings: Settings) -> int:
    """Say how data of etcd's API 2 come here."""
    raise click.UsageError(
        "data of API 2 are not read here: migrate them with the etcdctl of etcd 3.4, and take a snapshot"
    )
