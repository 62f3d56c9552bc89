"""gRPC services and methods, derived from protobuf descriptors: paths, streaming modes and message codecs.

A program builds one `Service` per descriptor; `raftd.shared.transport.server.grpc_server` serves it.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared.errors import UNIMPLEMENTED, Status
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.transport.call import Call, Start

Handler = Callable[..., Awaitable[Any]]
"""`async (request, call) -> response` for unary methods, `async (request, call) -> None` for server streams,
`async (call) -> response` for client streams and `async (call) -> None` for bidirectional ones."""


@dataclass(frozen=True, slots=True)
class Method:
    """The properties of a method that the transport needs. The codecs raise TypeError for a message of
    another type."""

    path: str
    client_streaming: bool
    server_streaming: bool
    encode_request: Callable[[Any], bytes]
    decode_request: Callable[[Any], Any]
    encode_reply: Callable[[Any], Serialized]
    decode_reply: Callable[[Any], Any]
    is_stream: bool = False
    """True if either side streams."""
    name: str = ""
    """The last part of the path, such as Put."""
    is_long: bool = False
    """True for a stream, and for a call that waits for a lock or an election."""

    @classmethod
    def of(cls, descriptor: MethodDescriptor, *, raw: bool) -> "Method":
        """Build a method from its descriptor. With `raw`, requests and replies are serialized bytes instead
        of message objects."""
        request, reply = GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)
        is_stream = descriptor.client_streaming or descriptor.server_streaming
        return cls(
            path_of(descriptor),
            descriptor.client_streaming,
            descriptor.server_streaming,
            _as_is if raw else _encoder(request),
            _as_is if raw else request.FromString,
            _as_is if raw else _encoder(reply),
            _as_is if raw else reply.FromString,
            is_stream,
            descriptor.name,
            is_stream or descriptor.name in ("Lock", "Campaign"),
        )

    @classmethod
    def unknown(cls, path: str) -> "Method":
        """Return a method known only by its path, which is called with serialized bytes."""
        return cls(path, True, True, _as_is, _as_is, _as_is, _as_is, True)

    @classmethod
    def unary(cls, path: str) -> "Method":
        """Like `unknown`, for one request and one reply."""
        return cls(path, False, False, _as_is, _as_is, _as_is, _as_is)


class Service:
    """A service's descriptor, and the one implementation of each of its methods, by name.

    The frequent calls are in `starts`, and need no task. Each of the `handlers` runs in a task. Other methods
    return UNIMPLEMENTED. Methods named in `raw` take and return serialized bytes.
    """

    def __init__(
        self,
        descriptor: ServiceDescriptor,
        handlers: Mapping[str, Handler],
        raw: Collection[str] = (),
        starts: Mapping[str, Start] | None = None,
    ) -> None:
        assert not handlers.keys() & (starts or {}).keys(), "a method has one implementation"
        starts = {name: in_task(handler) for name, handler in handlers.items()} | dict(starts or {})
        unknown = {*starts, *raw}.difference(descriptor.methods_by_name)
        assert not unknown, f"{descriptor.full_name} has no {unknown}"
        self._descriptor = descriptor
        self._raw = raw
        self.name = descriptor.full_name
        self.methods: dict[str, tuple[Method, Start]] = {
            method.name: (_method_of(method, method.name in raw), starts.get(method.name, unimplemented))
            for method in descriptor.methods
        }

    def wrapped(self, wrap: Callable[[Method, Start], Start]) -> "Service":
        """Return a copy in which each implementation is replaced by what `wrap` returns for it."""
        starts = {
            name: wrap(method, start)
            for name, (method, start) in self.methods.items()
            if start is not unimplemented
        }
        return Service(self._descriptor, {}, self._raw, starts)


def in_task(handler: Handler) -> Start:
    """Return an implementation that runs `handler` in a task."""
    return partial(_spawn, handler)


def unimplemented(request: Any, call: Call) -> None:
    raise Status(UNIMPLEMENTED, f"{call.method.path} is not implemented")


def _spawn(handler: Handler, request: Any, call: Call) -> None:
    call.spawn(partial(handler, call) if call.method.client_streaming else partial(handler, request, call))


@cache
def _method_of(descriptor: MethodDescriptor, raw: bool) -> Method:
    """Cached, because a proxy builds its services once for each user."""
    return Method.of(descriptor, raw=raw)


def path_of(descriptor: MethodDescriptor) -> str:
    """The method's HTTP/2 path, such as /etcdserverpb.KV/Put."""
    return f"/{descriptor.containing_service.full_name}/{descriptor.name}"


def _encoder(kind: type[Message]) -> Callable[[Any], bytes]:
    def encode(message: Any) -> bytes:
        if type(message) is not kind:
            raise TypeError(f"{kind.__name__} expected, not {type(message).__name__}")
        encoded: bytes = message.SerializeToString()
        return encoded

    return encode


def _as_is(message: Any) -> Any:
    if not isinstance(message, (bytes, Chunks)):
        raise TypeError(f"a raw method takes serialized bytes, not {type(message).__name__}")
    return message
