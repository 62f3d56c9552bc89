"""The properties of a gRPC method, derived from its protobuf descriptor: path, streaming modes and codecs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.shared.http2.chunks import Chunks, Serialized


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
    """True for a stream, and for a method that `waits` without a bound."""
    is_finite: bool = False
    """True for a stream that ends soon by itself, like a unary call."""

    @property
    def is_open_ended(self) -> bool:
        """True for a stream that a graceful stop does not wait for."""
        return self.is_stream and not self.is_finite

    @classmethod
    def of(
        cls, descriptor: MethodDescriptor, *, raw: bool, waits: bool = False, is_finite: bool = False
    ) -> Method:
        """Build a method from its descriptor. With `raw`, requests and replies are serialized bytes instead
        of message objects."""
        request, reply = GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)
        is_stream = descriptor.client_streaming or descriptor.server_streaming
        return cls(
            path=path_of(descriptor),
            client_streaming=descriptor.client_streaming,
            server_streaming=descriptor.server_streaming,
            encode_request=_as_is if raw else _encoder(request),
            decode_request=_as_is if raw else request.FromString,
            encode_reply=_as_is if raw else _encoder(reply),
            decode_reply=_as_is if raw else reply.FromString,
            is_stream=is_stream,
            name=descriptor.name,
            is_long=is_stream or waits,
            is_finite=is_finite,
        )

    @classmethod
    def unknown(cls, path: str) -> Method:
        """Return a method known only by its path, which is called with serialized bytes."""
        return cls(
            path=path,
            client_streaming=True,
            server_streaming=True,
            encode_request=_as_is,
            decode_request=_as_is,
            encode_reply=_as_is,
            decode_reply=_as_is,
            is_stream=True,
        )

    @classmethod
    def unary(cls, path: str) -> Method:
        """Like `unknown`, for one request and one reply."""
        return cls(
            path=path,
            client_streaming=False,
            server_streaming=False,
            encode_request=_as_is,
            decode_request=_as_is,
            encode_reply=_as_is,
            decode_reply=_as_is,
        )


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
