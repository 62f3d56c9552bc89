"""Three clients to send a request with: our library, stock grpcio, and etcdctl. All raise KeyValueError."""

import subprocess
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Self

import grpc
import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from clientctl.client import Client
from clientctl.connection.link import LEASE, method_of
from clientctl.errors import OutcomeUnknown, error_of_unary_write
from clientctl.tls import Tls
from clientctl.user import AUTH
from raftd.shared import errors
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.call import OUTCOME_TRAILER

CALL_TIMEOUT_S = 3.0
PASSWORD = "the same for all users"
GRPC_OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 1000),
)

Send = Callable[[Message], Awaitable[Message]]


async def by_library(client: Client, request: Message) -> Message:
    match request:
        case rpc.PutRequest():
            return await client.execute_put(request)
        case rpc.RangeRequest():
            return await client.execute_range(request)
        case rpc.DeleteRangeRequest():
            return await client.execute_delete(request)
        case rpc.TxnRequest():
            return await client.execute_txn(request)
        case rpc.LeaseGrantRequest():
            return await client.lease_grant(request.TTL)
        case rpc.LeaseRevokeRequest():
            return await client.lease_revoke(request.ID)
    return await client.lease_keep_alive(request.ID)


class Stock:
    """A grpcio channel, as a context manager. With a `user` it signs in whenever it has no valid token."""

    def __init__(self, address: str, tls: Tls, user: str = "") -> None:
        files = (Path(path).read_bytes() for path in (tls.cacert, tls.key, tls.cert))
        self._channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), GRPC_OPTIONS)
        self._user = user
        self._metadata: tuple[tuple[str, str], ...] = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def method(self, method: MethodDescriptor) -> Callable:
        make = self._channel.stream_stream if method.client_streaming else self._channel.unary_unary
        path = f"/{method.containing_service.full_name}/{method.name}"
        call = make(path, lambda request: request.SerializeToString(), _response_class(method).FromString)
        return partial(call, metadata=self._metadata)

    async def send(self, request: Message) -> Message:
        try:
            return await trio.to_thread.run_sync(self._call, request)
        except grpc.RpcError as error:
            code, _ = error.code().value
            if code == errors.UNAUTHENTICATED:
                self._metadata = ()
            outcome = dict(error.trailing_metadata() or ()).get(OUTCOME_TRAILER)
            raise error_of_unary_write(errors.Status(code, error.details(), outcome)) from None

    def _call(self, request: Message) -> Message:
        if self._user and not self._metadata:
            credentials = auth.AuthenticateRequest(name=self._user, password=PASSWORD)
            reply = self.method(AUTH["Authenticate"])(credentials, timeout=CALL_TIMEOUT_S)
            self._metadata = (("token", reply.token),)
        if not isinstance(request, rpc.LeaseKeepAliveRequest):
            return self.method(method_of(request))(request, timeout=CALL_TIMEOUT_S)
        (response,) = self.method(LEASE["LeaseKeepAlive"])(iter([request]), timeout=CALL_TIMEOUT_S)
        return response


async def by_etcdctl(
    endpoints: str, tls: Tls, user: str, request: rpc.PutRequest | rpc.RangeRequest
) -> Message:
    """Put or get one key."""
    is_put = isinstance(request, rpc.PutRequest)
    command = [
        *("etcdctl", "--endpoints", endpoints, "--cacert", tls.cacert, "--cert", tls.cert, "--key", tls.key),
        *(("--user", f"{user}:{PASSWORD}") if user else ()),
        *("--write-out", "protobuf", "--command-timeout", f"{CALL_TIMEOUT_S}s"),
        *(("put", request.key, request.value) if is_put else ("get", request.key)),
    ]
    done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
    if done.returncode:
        raise OutcomeUnknown(errors.UNKNOWN, "etcdctl has failed")
    return _response_class(method_of(request)).FromString(done.stdout)


def _response_class(method: MethodDescriptor) -> type[Message]:
    return getattr(auth if method is AUTH["Authenticate"] else rpc, method.output_type.name)
