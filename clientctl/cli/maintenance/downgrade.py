"""The `downgrade` commands, which prepare an etcd cluster for an older release of etcd."""

import click

from clientctl.cli.command import subcommand, subgroup
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import parse_text
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.connection.link import MAINTENANCE
lazy from raftd.shared.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse

GROUP = subgroup(root, "downgrade")
_VERSION = click.argument("version", callback=parse_text)


@subcommand(GROUP, "validate", formats=REPLY_FORMATS)
@_VERSION
def _validate(settings: Settings, version: str) -> int:
    """Check whether the cluster can be downgraded to VERSION."""
    return _call(settings, "VALIDATE", version)


@subcommand(GROUP, "enable", formats=REPLY_FORMATS)
@_VERSION
def _enable(settings: Settings, version: str) -> int:
    """Start a downgrade to VERSION."""
    return _call(settings, "ENABLE", version)


@subcommand(GROUP, "cancel", formats=REPLY_FORMATS)
def _cancel(settings: Settings) -> int:
    """Cancel the downgrade."""
    return _call(settings, "CANCEL", "")


def _call(settings: Settings, action: str, version: str) -> int:
    request = DowngradeRequest(action=DowngradeRequest.DowngradeAction.Value(action), version=version)
    reply: DowngradeResponse = with_fast_start(
        settings, lambda client: client.call_once(MAINTENANCE["Downgrade"], request), writes=True
    )
    text = f"Downgrade {action.lower()} success, cluster version {reply.version}\n"
    write_reply(settings, reply, text.encode)
    return DONE
