"""etcd's Lock service: a lock is a queue of keys, and the first caller in the queue holds it."""

from raftd.services.locks.wait_queue import KeyQueues
from raftd.serving.transport.service import Service
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import lock_pb2, rpc_pb2
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call

EXPIRED_TEXT = "mutex: session is expired"


class Lock:
    """Handlers of v3lockpb.Lock."""

    def __init__(self, queues: KeyQueues) -> None:
        self._queues = queues

    def service(self) -> Service:
        return Service(
            lock_pb2.DESCRIPTOR.services_by_name["Lock"],
            {"Lock": self.lock, "Unlock": self.unlock},
            waiting=["Lock"],
        )

    async def lock(self, request: lock_pb2.LockRequest, call: Call) -> lock_pb2.LockResponse:
        lease = await self._queues.lease(request.lease, call)
        entry = await self._queues.enter(request.name, lease, b"", call)
        header = await self._queues.wait_for_turn(request.name, entry, call)
        if header is None:
            raise Status(errors.UNKNOWN, EXPIRED_TEXT)
        return lock_pb2.LockResponse(header=header, key=entry.key)

    async def unlock(self, request: lock_pb2.UnlockRequest, call: Call) -> lock_pb2.UnlockResponse:
        delete = rpc_pb2.DeleteRangeRequest(key=request.key).SerializeToString()
        reply = await self._queues.unary.write(Kind.DELETE_RANGE, delete, call.deadline, call.user)
        return lock_pb2.UnlockResponse(header=rpc_pb2.DeleteRangeResponse.FromString(reply).header)
