"""What a node logs, and what it gives up on, while it waits to join a cluster."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NoReturn

import pytest
import structlog.testing
import trio.testing

from raftd.peers.joining import ask_to_join
from raftd.peers.links import removed_text
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import peer_pb2
from raftd.shared.reason_codec import received_status
from raftd.store import Member, Removed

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


async def test_only_its_own_removal_stops_a_node() -> None:
    """A member that does not know yet that it was removed passes on the refusal that it gets itself."""
    refusals = {
        "removed:1": received_status(errors.FAILED_PRECONDITION, removed_text(1), "member-removed"),
        "leader:2": received_status(errors.NOT_FOUND, removed_text(ME.id), "member-removed"),
    }

    def dial(address: str) -> NoReturn:
        raise refusals[address]

    with pytest.raises(Removed, match=removed_text(ME.id)):
        await ask_to_join(ME, "token", list(refusals), dial)
