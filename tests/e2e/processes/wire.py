"""A server's etcd API as the wire has it, without any client library: calls, a watch stream, keepalives."""

from collections import deque

import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchRequest, WatchResponse
from raftd.shared.transport.client.channel import Channel
from tests.support.waiting import BOUND_S

_SERVICES = rpc_pb2.DESCRIPTOR.services_by_name
_WATCH = _SERVICES["Watch"].methods_by_name["Watch"]
_KEEP_ALIVE = _SERVICES["Lease"].methods_by_name["LeaseKeepAlive"]
_UNARY: dict[type[Message], MethodDescriptor] = {
    GetMessageClass(method.input_type): method
    for name in ("KV", "Lease", "Maintenance")
    for method in _SERVICES[name].methods
    if not method.server_streaming
}
PROGRESS_ID = -1


async def call(channel: Channel, request: Message) -> Message:
    """The method is known by its request. Raises Status."""
    reply: Message = await channel.unary(_UNARY[type(request)], request, timeout=BOUND_S, wait_for_ready=True)
    return reply


async def renew(channel: Channel, lease: int) -> LeaseKeepAliveResponse:
    """One keepalive on a stream of its own."""
    with trio.fail_after(BOUND_S):
        async with channel.stream(_KEEP_ALIVE, wait_for_ready=True) as stream:
            await stream.send(LeaseKeepAliveRequest(ID=lease))
            reply: LeaseKeepAliveResponse
            (reply,) = await stream.receive_all()
    return reply


class WatchTalk:
    """One watch stream. Checks the invariants of every watch: no response precedes its creation, the events
    of one revision arrive together, and revisions never decrease (hazard 41). With `is_ours`, header
    revisions never decrease either; etcd 3.4 sends 0 when a compaction overtakes a watch."""

    def __init__(self, channel: Channel, *, is_ours: bool) -> None:
        self._channel = channel
        self._is_ours = is_ours
        self._answers: deque[WatchResponse] = deque()
        self._events: dict[int, list[Event]] = {}
        self._shown: dict[int, int] = {}
        self._revision = 0
        self._arrived = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with self._channel.stream(_WATCH, wait_for_ready=True) as self._stream:
            task_status.started()
            while True:
                for response in await self._stream.receive_all():
                    self._take(response)
                arrived, self._arrived = self._arrived, trio.Event()
                arrived.set()

    async def ask(self, request: WatchRequest) -> None:
        await self._stream.send(request)

    async def answer(self) -> WatchResponse:
        """The next response that created or ended a watch, or told progress on request."""
        with trio.fail_after(BOUND_S):
            while not self._answers:
                await self._arrived.wait()
        return self._answers.popleft()

    async def take_events(self, watch_id: int, count: int) -> list[Event]:
        """All that have come for a watch since they were last taken, once there are `count` of them."""
        with trio.move_on_after(BOUND_S):
            while len(self._events.get(watch_id, ())) < count:
                await self._arrived.wait()
        return self._events.pop(watch_id, [])

    async def until_revision(self, watch_id: int, revision: int) -> list[Event]:
        """As `take_events`, once there is one of this revision."""
        with trio.fail_after(BOUND_S):
            while self._shown[watch_id] < revision:
                await self._arrived.wait()
        return self._events.pop(watch_id, [])

    def _take(self, response: WatchResponse) -> None:
        header = response.header
        assert header.cluster_id, response
        if self._is_ours:
            assert header.revision >= self._revision, f"back from {self._revision}: {response}"
        self._revision = header.revision
        if response.events:
            self._take_events(response)
        elif response.created or response.canceled or response.watch_id == PROGRESS_ID:
            if response.created and not response.canceled:
                assert response.watch_id not in self._shown, response
                self._shown[response.watch_id] = 0
            elif response.canceled and not response.created:
                del self._shown[response.watch_id]
            self._answers.append(response)

    def _take_events(self, response: WatchResponse) -> None:
        first, last = response.events[0].kv.mod_revision, response.events[-1].kv.mod_revision
        assert self._shown[response.watch_id] < first, f"a revision was split or came again: {response}"
        assert response.header.revision >= last, response
        assert not response.fragment, "events as small as these need no fragments"
        self._shown[response.watch_id] = last
        self._events.setdefault(response.watch_id, []).extend(response.events)
