"""The `downgrade` commands, which prepare an etcd cluster for an older release."""

from typing import TYPE_CHECKING

import click

from clientctl.cli.command import subcommand, subgroup, with_client
from clientctl.cli.options import parse_text
from clientctl.cli.output.formats import refuse_formats, write_reply
from clientctl.cli.output.streams import DONE
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from raftd.shared.pb.rpc_pb2 import DowngradeResponse


def add_commands(group: click.Group) -> None:
    """Add `downgrade` to the root command."""
    downgrade = subgroup("downgrade", "Prepare an etcd cluster for an older release.")
    group.add_command(downgrade)
    version = click.argument("version", callback=parse_text)
    subcommand(downgrade, "validate")(version(_validate))
    subcommand(downgrade, "enable")(version(_enable))
    subcommand(downgrade, "cancel")(_cancel)


def _validate(settings: Settings, version: str) -> int:
    """Check whether the cluster can be downgraded to VERSION."""
    return _call(settings, "VALIDATE", version)


def _enable(settings: Settings, version: str) -> int:
    """Start a downgrade to VERSION."""
    return _call(settings, "ENABLE", version)


def _cancel(settings: Settings) -> int:
    """Cancel the downgrade."""
    return _call(settings, "CANCEL", "")


def _call(settings: Settings, action: str, version: str) -> int:
    from clientctl.connection.link import MAINTENANCE
    from raftd.shared.pb.rpc_pb2 import DowngradeRequest

    refuse_formats(settings, "table")
    request = DowngradeRequest(action=DowngradeRequest.DowngradeAction.Value(action), version=version)
    reply: DowngradeResponse = with_client(
        settings, lambda client: client.call_once(MAINTENANCE["Downgrade"], request), writes=True
    )
    text = f"Downgrade {action.lower()} success, cluster version {reply.version}\n"
    write_reply(settings, reply, text.encode)
    return DONE
