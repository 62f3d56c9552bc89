"""etcd's KV service: separates reads from writes. Requests and replies stay serialized."""

from functools import partial

import trio

from raftd.serving.admission.admission import time_as_read
from raftd.serving.frontend.backend import Backend
from raftd.serving.frontend.parsing import is_slow_to_check, parse
from raftd.serving.frontend.range_stream import stream_range
from raftd.serving.transport.local_calls import invoke
from raftd.serving.transport.service import Service
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.http2.chunks import Serialized
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import has_leading_write, plain_get
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call, Start


class KV:
    """The methods of etcdserverpb.KV. They need no task, which gives 64 stock clients of a proxy 1.7 times as
    many puts and 2.3 times as many gets."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def service(self) -> Service:
        starts: dict[str, Start] = {
            "Range": self.range,
            "Put": self.put,
            "DeleteRange": partial(self._backend.write, Kind.DELETE_RANGE),
            "Txn": self.txn,
            "Compact": self.compact,
        }
        descriptor = rpc_pb2.DESCRIPTOR.services_by_name["KV"]
        streams = {"RangeStream": partial(stream_range, self.range)}
        # etcd's client does not retry RangeStream, so a graceful stop has to wait for it.
        return Service(descriptor, handlers=streams, starts=starts, raw=starts.keys(), finite=streams.keys())

    def put(self, request: bytes, call: Call) -> None:
        self._backend.write(Kind.PUT, request, call)

    def range(self, request: bytes, call: Call) -> None:
        if (get := plain_get(request)) is None:
            self._backend.read(request, parse(rpc_pb2.RangeRequest, request), call)
        else:
            key, serializable = get
            self._backend.get(request, key, serializable, call)

    def compact(self, request: bytes, call: Call) -> None:
        if parse(rpc_pb2.CompactionRequest, request).physical:
            call.spawn(partial(self._compact_physically, request, call))
        else:
            self._backend.write(Kind.COMPACT, request, call)

    async def _compact_physically(self, request: bytes, call: Call) -> Serialized:
        """Compact, and then wait until the space is free. The wait is not part of the command, because a slow
        command would hold up the session that other clients share."""
        reply = await invoke(partial(self._backend.write, Kind.COMPACT), request, call)
        try:
            await self._backend.finish_compaction(call)
        except Status as failed:
            raise failed.with_outcome(Outcome.UNKNOWN) from None  # the compaction itself has been committed
        return reply

    def txn(self, request: bytes, call: Call) -> None:
        if has_leading_write(request):  # parsing would cost a proxy a tenth of the call
            self._backend.write(Kind.TXN, request, call)
        elif is_slow_to_check(request):
            call.spawn(
                partial(trio.to_thread.run_sync, _parse_if_read_only, request),
                partial(self._txn, request, call),
            )
        else:
            self._txn(request, call, _parse_if_read_only(request))

    def _txn(self, request: bytes, call: Call, read: rpc_pb2.TxnRequest | None) -> None:
        if read is None:
            self._backend.write(Kind.TXN, request, call)
        else:
            time_as_read(call)
            self._backend.read(request, read, call)


def _parse_if_read_only(request: bytes) -> rpc_pb2.TxnRequest | None:
    parsed = parse(rpc_pb2.TxnRequest, request)
    return parsed if is_read_only(parsed) else None
