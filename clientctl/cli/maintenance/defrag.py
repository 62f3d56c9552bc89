"""The `defrag` command."""

from collections.abc import Sequence

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.diagnosis.endpoint import CLUSTER, servers
from clientctl.cli.output.streams import DONE, say, write_line
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.tools.failures import describe
lazy from clientctl.client import Client
lazy from clientctl.errors import KeyValueError


@subcommand(root, "defrag")
@CLUSTER
@click.option("--data-dir", hidden=True, default="")
def _defrag(settings: Settings, cluster: bool, data_dir: str) -> int:
    """Servers are defragmented one at a time, because etcd cannot serve requests while it is being
    defragmented. --timeout applies to each server.
    """
    if data_dir:
        raise click.UsageError(
            "--data-dir is not supported: start the server, and defragment it while it is running"
        )

    async def defragment_all(client: Client) -> Sequence[str]:
        failed = []
        for endpoint in await servers(client, settings, cluster=cluster):
            try:
                await client.defragment(endpoint)
            except KeyValueError as error:
                say(f"Failed to defragment etcd member[{endpoint}] ({describe(error)})")
                failed.append(endpoint)
            else:
                write_line(f"Finished defragmenting etcd member[{endpoint}]")
        return failed

    return settings.not_done if with_client(settings, defragment_all) else DONE
