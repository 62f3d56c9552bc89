"""Measures deleting all keys in one request, while other clients write and read."""

from dataclasses import dataclass

import trio
from google.protobuf.message import Message

from bench.config import RANGES_AFTER_DELETION_S, RANGES_LOAD_PAUSE_S
from bench.generator.keys import KEY_PREFIX
from bench.ranges.database import END, Database, refusal
from clientctl.connection.link import KV
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from raftd.shared.transport.client.channel import Channel

_OTHER_KEY = b"bench/other"


@dataclass(slots=True)
class Deletion:
    """The results of a deletion. If the server rejected it, `seconds` is None and `error` gives the
    reason."""

    seconds: float | None = None
    error: str | None = None
    longest_put_s: float = 0.0
    longest_get_s: float = 0.0


async def delete_all(database: Database, other: Channel) -> Deletion:
    """Delete the prefix. During the deletion and for a few seconds after, two clients on the connection
    `other` keep putting and getting a key outside it."""
    done = Deletion()
    is_over = False

    longest = {"Put": 0.0, "Range": 0.0}

    async def call_in_loop(method: str, request: Message, started: trio.Event) -> None:
        while not is_over:
            begin = trio.current_time()
            await _call(other, method, request, database.timeout_s)
            if started.is_set():
                longest[method] = max(longest[method], trio.current_time() - begin)
            started.set()

    writes, reads = trio.Event(), trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_in_loop, "Put", PutRequest(key=_OTHER_KEY), writes)
        nursery.start_soon(call_in_loop, "Range", RangeRequest(key=_OTHER_KEY), reads)
        await writes.wait()
        await reads.wait()
        try:
            answer = await database.timed(
                KV["DeleteRange"], DeleteRangeRequest(key=KEY_PREFIX, range_end=END)
            )
            done.seconds = answer.seconds
        except Status as status:
            done.error = refusal(status)
        await trio.sleep(RANGES_AFTER_DELETION_S)
        is_over = True
    done.longest_put_s, done.longest_get_s = longest["Put"], longest["Range"]
    return done


async def _call(channel: Channel, method: str, request: Message, timeout_s: float) -> None:
    """Retry the call until it succeeds, as a real client would have to."""
    with trio.move_on_after(timeout_s):
        while True:
            try:
                await channel.unary(KV[method], request, timeout=timeout_s)
                return
            except Status:
                await trio.sleep(RANGES_LOAD_PAUSE_S)
