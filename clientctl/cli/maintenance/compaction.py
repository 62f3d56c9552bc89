"""The `compaction` command."""

import click

from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import INT64
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings


@subcommand(root, "compaction")
@click.argument("revision", type=INT64)
@click.option(
    "--physical",
    is_flag=True,
    help="Remove the old versions at full speed, and wait until the size in use shows that. For a large "
    "history, raise --timeout.",
)
def _compaction(settings: Settings, revision: int, physical: bool) -> int:
    """Older revisions can no longer be read or watched."""
    with_fast_start(settings, lambda client: client.compact(revision, physical=physical), writes=True)
    write(b"compacted revision %d\n" % revision)
    return DONE
