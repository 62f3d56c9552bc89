"""Lock and Election through the proxy: forwarded to the leader, and retried at the next one where that is
safe."""

import math
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.election_pb2 import LeaderRequest, LeaderResponse
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.lock_pb2 import LockRequest
from tests.support.streams import in_memory_pair
from tests.unit.proxyd.conftest import Setting, caller


def call() -> Any:
    return caller(math.inf)


@pytest.mark.slow
async def test_a_lock_waits_as_long_as_it_takes_over_a_change_of_leader(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.nodes[1].deaf = True
    setting.cluster.nodes[2].unary_replies["Lock"] = lambda request: b"locked"
    request = LockRequest(name=b"l", lease=7).SerializeToString()
    lock = setting.start(setting.handler("Lock"), request, call())
    await trio.sleep(100)
    assert not lock.done.is_set()
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2, told=(2, 3))
    assert await lock.wait() == b"locked"


async def test_a_lock_without_a_lease_is_not_asked_for_twice(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.nodes[1].deaf = True
    request = LockRequest(name=b"l").SerializeToString()
    lock = setting.start(setting.handler("Lock"), request, call())
    await trio.sleep(1)
    setting.cluster.nodes[1].kill()
    with pytest.raises(Status) as raised:
        await lock.wait()
    assert raised.value.code == errors.UNAVAILABLE


async def test_other_errors_are_the_leaders_own(autojump_clock: MockClock, setting: Setting) -> None:
    def refuse(request: bytes) -> bytes:
        raise Status(errors.UNKNOWN, "election: not leader")

    setting.cluster.nodes[1].unary_replies["Proclaim"] = refuse
    with pytest.raises(Status) as raised:
        await setting.handler("Proclaim")(b"", call())
    assert raised.value.text == "election: not leader"


async def test_observers_are_shown_nothing_twice(autojump_clock: MockClock, setting: Setting) -> None:
    ours, theirs = in_memory_pair()
    theirs.deadline = math.inf
    setting.cluster.observed = [LeaderResponse(kv=KeyValue(mod_revision=revision)) for revision in (3, 5)]
    setting.start(setting.handler("Observe"), LeaderRequest(name=b"e"), theirs)
    await wait_all_tasks_blocked()
    setting.cluster.observed = [LeaderResponse(kv=KeyValue(mod_revision=revision)) for revision in (5, 8)]
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2, told=(2, 3))
    seen: list[int] = []
    while len(seen) < 3:
        seen += [response.kv.mod_revision for response in await ours.receive_all()]
    assert seen == [3, 5, 8]


@pytest.mark.parametrize("repeated", [1, 2, 3])
async def test_observers_see_a_successor_that_stood_before_the_last_proclamation(
    autojump_clock: MockClock, setting: Setting, repeated: int
) -> None:
    """A leads from revision 3 and proclaims at 5; B has waited since 4, and proclaims at 8. The first node is
    lost after so many of these, and the next one begins with the last of them."""
    history = [
        LeaderResponse(kv=KeyValue(create_revision=created, mod_revision=changed))
        for created, changed in ((3, 3), (3, 5), (4, 4), (4, 8))
    ]
    ours, theirs = in_memory_pair()
    theirs.deadline = math.inf
    setting.cluster.observed = history[:repeated]
    setting.start(setting.handler("Observe"), LeaderRequest(name=b"e"), theirs)
    await wait_all_tasks_blocked()
    setting.cluster.observed = history[repeated - 1 :]
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2, told=(2, 3))
    seen = []
    while history[-1] not in seen:
        seen += await ours.receive_all()
    assert seen == history
