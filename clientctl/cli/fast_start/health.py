"""The fast start of `endpoint health`, for servers that are all healthy."""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Final

from clientctl.cli.fast_start.arguments import read_arguments
from clientctl.cli.fast_start.call import BlockingConnection
from clientctl.cli.output.health_text import healthy_line
from clientctl.cli.output.streams import DONE, write
from raftd.shared.encoding.protobuf_wire import encoded, fields_of

_PERMISSION_DENIED: Final = 7


def health(arguments: Sequence[str], variables: Mapping[str, str]) -> int | None:
    """Run the command if it is a plain `endpoint health`, and return its exit status.

    Otherwise, or if a server is not healthy, return None without printing anything. Raises `NotShown`.
    """
    given = read_arguments(arguments, variables, "endpoint", {})
    if given is None or given.words != ["health"] or given.settings.write_out != "simple":
        return None
    lines = []
    for endpoint in given.settings.endpoints:
        began_at = time.monotonic()
        try:
            with closing(BlockingConnection(given.settings, endpoint)) as connection:
                if not _is_healthy(connection):
                    return None
        except (OSError, ValueError):
            return None
        lines.append(healthy_line(endpoint, time.monotonic() - began_at))
    write(b"".join(lines))
    return DONE


def _is_healthy(connection: BlockingConnection) -> bool:
    """True if the server has read linearizably, or knows a leader and denies that read, and has no alarm."""
    has_read = connection.unary("/etcdserverpb.KV/Range", encoded([(1, b"health")])) is not None
    if not has_read and connection.code != _PERMISSION_DENIED:
        return False
    alarms = connection.unary("/etcdserverpb.Maintenance/Alarm", b"")
    if alarms is None or 2 in dict(fields_of(alarms)):  # AlarmResponse.alarms
        return False
    if has_read:
        return True
    connection.allow()
    connection.begin("/raftd.table.LeaderTable/Watch")
    connection.send(b"", is_last=True)
    return bool(dict(fields_of(connection.receive() or b"")).get(4))  # TableUpdate.leader
