"""Measures a watch that starts at a past revision."""

import trio

from bench.generator.keys import KEY_PREFIX
from bench.ranges.database import END, Database, WrongAnswer
from clientctl.connection.link import KV, WATCH
from raftd.shared.errors import CANCELLED, UNAVAILABLE, Status
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from raftd.shared.transport.stream import StreamEnded


async def watch_past(database: Database) -> float:
    """Watch the prefix from the first revision, and return the seconds until the last put's event arrives.
    Raises Status, WrongAnswer."""
    last = (await database.call(KV["Txn"], database.puts(range(1)))).header.revision
    request = WatchCreateRequest(key=KEY_PREFIX, range_end=END, start_revision=database.first_revision)
    events = reached = 0
    begin = trio.current_time()
    async with database.channel.stream(WATCH["Watch"], timeout=database.timeout_s) as stream:
        await stream.send(WatchRequest(create_request=request))
        while reached < last:
            try:
                responses = await stream.receive_all()
            except StreamEnded:
                raise Status(UNAVAILABLE, "the server ended the watch") from None
            for response in responses:
                if response.canceled:
                    raise Status(CANCELLED, response.cancel_reason or "the server cancelled the watch")
                if response.events:
                    events += len(response.events)
                    reached = response.events[-1].kv.mod_revision
        seconds = trio.current_time() - begin
    if events <= database.keys:
        raise WrongAnswer(f"a watch from the first revision had {events:,} events of {database.keys:,} keys")
    return seconds
