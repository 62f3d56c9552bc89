"""gRPC services and methods, derived from protobuf descriptors: paths, streaming modes and message codecs.

A program builds one `Service` per descriptor; `raftd.shared.transport.server.grpc_server` serves it.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared.http2.chunks import Chunks, Serialized

Handler = Callable[..., Awaitable[Any]]
"""`async (request, call) -> response` for unary methods, `async (request, call) -> None` for server streams,
`async (call) -> response` for client streams and `async (call) -> None` for bidirectional ones."""


Start = Callable[[Any, Any], bool]
"""A fast-path handler, `(request, call) -> bool`, which runs without a task.

For a unary method, it returns True if it accepts the call, and must then arrange for `call.finish` to be
called once. Otherwise the normal handler runs.

For a bidirectional method, it is offered each message that arrives alone, and replies with
`call.answer_message`. If more arrives before that, or the requests end, the normal handler runs and receives
all unanswered messages.
"""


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

    @classmethod
    def of(cls, descriptor: MethodDescriptor, *, raw: bool) -> "Method":
        """Build a method from its descriptor. With `raw`, requests and replies are serialized bytes instead
        of message objects."""
        request, reply = GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)
        return cls(
            path_of(descriptor),
            descriptor.client_streaming,
            descriptor.server_streaming,
            _as_is if raw else _encoder(request),
            _as_is if raw else request.FromString,
            _as_is if raw else _encoder(reply),
            _as_is if raw else reply.FromString,
            descriptor.client_streaming or descriptor.server_streaming,
            descriptor.name,
        )

    @classmethod
    def unknown(cls, path: str) -> "Method":
        """Return a method known only by its path, which is called with serialized bytes."""
        return cls(path, True, True, _as_is, _as_is, _as_is, _as_is, True)


class Service:
    """A service's descriptor and the handlers of its methods, by name.

    Methods without a handler return UNIMPLEMENTED. Methods named in `raw` take and return serialized bytes.
    Those in `starts` try the fast path first.
    """

    def __init__(
        self,
        descriptor: ServiceDescriptor,
        handlers: Mapping[str, Handler],
        raw: Collection[str] = (),
        starts: Mapping[str, Start] | None = None,
    ) -> None:
        names = {method.name for method in descriptor.methods}
        assert names.issuperset(handlers), f"{descriptor.full_name} has no {set(handlers) - names}"
        assert set(starts or {}).issubset(handlers), "a fast path needs a normal handler too"
        assert names.issuperset(raw), f"{descriptor.full_name} has no {set(raw) - names}"
        self.name = descriptor.full_name
        self.starts = dict(starts or {})
        self.methods = {
            method.name: (_method_of(method, method.name in raw), handlers.get(method.name))
            for method in descriptor.methods
        }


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
