"""A grpcio channel, used as stock Python clients use it: through blocking stubs, with one thread per
caller."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import trio
from google.protobuf.descriptor import MethodDescriptor

from bench.config import GRPCIO_THREADS_MAX
from clientctl.tls import Tls
from proto.auth_pb2_grpc import AuthStub
from proto.rpc_pb2_grpc import KVStub
from raftd.shared.errors import OUTCOMES_BY_TEXT
from raftd.shared.outcomes import Outcome
from raftd.shared.reason_codec import REASON_TRAILER, received_status
from raftd.shared.reasons import NOT_SENT_REASONS
from raftd.shared.transport.call import OUTCOME_TRAILER

_OPTIONS: Final = (
    ("grpc.use_local_subchannel_pool", 1),  # otherwise channels to one server share a connection
    ("grpc.enable_http_proxy", 0),
)
_NOT_CONNECTED: Final = ("failed to connect to all addresses", "errors resolving ")
"""How grpcio's own failures to connect begin."""


class GrpcioChannel:
    """Calls the methods of etcdserverpb.KV, and logs in."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._methods = {**vars(KVStub(channel)), "Authenticate": AuthStub(channel).Authenticate}
        self._threads = trio.CapacityLimiter(GRPCIO_THREADS_MAX)

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Call a method on a worker thread. Raises Status."""
        call = partial(
            self._methods[method.name], request, timeout=timeout, metadata=metadata and [*metadata.items()]
        )
        try:
            return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=self._threads)
        except grpc.RpcError as error:
            text = error.details() or ""
            trailers = {trailer.key: str(trailer.value) for trailer in error.trailing_metadata() or ()}
            outcome = OUTCOMES_BY_TEXT.get(trailers.get(OUTCOME_TRAILER, ""))
            status = received_status(error.code().value[0], text, trailers.get(REASON_TRAILER, ""))
            is_not_done = (
                status.reason in NOT_SENT_REASONS
                or text.startswith(_NOT_CONNECTED)
                or outcome is Outcome.NOT_DONE
            )
            raise status.with_outcome(Outcome.NOT_DONE if is_not_done else None) from None


@asynccontextmanager
async def dial_grpcio(tls: Tls | None, address: str) -> AsyncIterator[GrpcioChannel]:
    with await trio.to_thread.run_sync(_channel, tls, address) as channel:
        yield GrpcioChannel(channel)


def _channel(tls: Tls | None, address: str) -> grpc.Channel:
    if not tls:
        return grpc.insecure_channel(address, _OPTIONS)
    ca_bundle, key, chain = (
        Path(path).read_bytes() if path else None for path in (tls.cacert, tls.key, tls.cert)
    )
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(ca_bundle, key, chain), _OPTIONS)
