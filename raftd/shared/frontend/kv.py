"""etcd's KV service: separates reads from writes. Requests and replies stay serialized."""

from collections.abc import Mapping
from functools import partial

from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.frontend.backend import Backend
from raftd.shared.frontend.parsing import off_trio_if_large, parse
from raftd.shared.frontend.range_stream import stream_range
from raftd.shared.http2.chunks import Serialized
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import begins_with_write
from raftd.shared.session.messages import Kind
from raftd.shared.transport.call import Call
from raftd.shared.transport.service import Handler, Service, Start


class KV:
    """Handlers of etcdserverpb.KV. `starts` are fast-path handlers that are tried first."""

    def __init__(self, backend: Backend, starts: Mapping[str, Start] | None = None) -> None:
        self._backend = backend
        self._starts = starts

    def service(self) -> Service:
        handlers: dict[str, Handler] = {
            "Range": self.range,
            "Put": partial(self._backend.write, Kind.PUT),
            "DeleteRange": partial(self._backend.write, Kind.DELETE_RANGE),
            "Txn": self.txn,
            # `physical` is ignored: it waits for old versions to be removed, which no reader can observe.
            "Compact": partial(self._backend.write, Kind.COMPACT),
        }
        parsed: dict[str, Handler] = {"RangeStream": partial(stream_range, self._backend)}
        return Service(
            rpc_pb2.DESCRIPTOR.services_by_name["KV"], handlers | parsed, raw=handlers, starts=self._starts
        )

    async def range(self, request: bytes, call: Call) -> Serialized:
        return await self._backend.read(request, parse(rpc_pb2.RangeRequest, request), call)

    async def txn(self, request: bytes, call: Call) -> Serialized:
        read = await off_trio_if_large((request,), read_only_txn, request)
        if read is None:
            return await self._backend.write(Kind.TXN, request, call)
        return await self._backend.read(request, read, call)


def read_only_txn(request: bytes) -> rpc_pb2.TxnRequest | None:
    """Return the parsed transaction if it is read-only, otherwise None. Raises Status."""
    if begins_with_write(request):  # parsing would cost a proxy a tenth of the call
        return None
    parsed = parse(rpc_pb2.TxnRequest, request)
    return parsed if is_read_only(parsed) else None
