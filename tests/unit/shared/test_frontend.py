"""The order of a session stream's replies, and the wait for a leader."""

from unittest.mock import Mock

import pytest
import trio

from raftd.serving.frontend.leader_gate import LeaderGate
from raftd.serving.frontend.session_replies import Replies
from raftd.shared import errors
from raftd.shared.limits import ATTEMPT_S, LARGE_MESSAGE_BYTES_MAX
from raftd.shared.session.codec import results_of
from raftd.shared.session.messages import Result
from tests.support.streams import in_memory_pair

pytestmark = pytest.mark.interpreted


@pytest.mark.parametrize("size_bytes", [0, LARGE_MESSAGE_BYTES_MAX])
async def test_no_reply_overtakes_one_that_is_being_sent(size_bytes):
    """The client leaves at a `not_leader`, and a large result cannot be fetched again."""
    client, server = in_memory_pair()
    replies, received = Replies(server, None, None, lambda: None), []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(replies.run)
        replies.add_results([Result(1, 0, body=bytes(size_bytes))])
        replies.send_soon()
        while replies.is_due:
            await trio.lowlevel.checkpoint()
        replies.add_results([Result(1, 1)])
        replies.send_now()
        while len(received) < 2:
            received += [
                result.sequence for reply in await client.receive_all() for result in results_of(reply)
            ]
        nursery.cancel_scope.cancel()
    assert received == [0, 1]


@pytest.mark.parametrize(("timeout_s", "waits_s"), [(1, 0.5), (60, ATTEMPT_S)])
async def test_a_call_without_a_leader_is_refused_in_time_to_try_another_server(
    autojump_clock, timeout_s, waits_s
):
    gate = LeaderGate(Mock(has_leader=False, wait_change=trio.sleep_forever))
    with pytest.raises(errors.Status, match="no leader"):
        await gate._await_leader(timeout_s)
    assert trio.current_time() == waits_s
