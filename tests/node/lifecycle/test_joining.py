"""What a node logs while it waits to join a cluster."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog.testing
import trio.testing

from raftd.peers.joining import ask_to_join
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import peer_pb2
from raftd.store import Member

ME = Member(4, "n4", ("http://127.0.0.1:4",), ())


async def test_an_address_that_nobody_answers_at_is_named_once(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """If --initial-cluster names a wrong one, the node waits for ever."""
    asked = []

    class Channel:
        async def unary(self, *_: object, timeout: float) -> peer_pb2.MemberChangeReply:
            if len(asked) < 9:
                raise Status(errors.UNAVAILABLE, f"failed to connect, attempt {len(asked)}")
            return peer_pb2.MemberChangeReply(id=4)

    @asynccontextmanager
    async def dial(address: str) -> AsyncIterator[Channel]:
        asked.append(address)
        yield Channel()

    with structlog.testing.capture_logs() as lines:
        assert (await ask_to_join(ME, "token", ["a:1", "b:2"], dial)).id == 4
    assert [(line["member"], line["reason"]) for line in lines] == [
        ("a:1", "failed to connect, attempt 1"),
        ("b:2", "failed to connect, attempt 2"),
    ]
