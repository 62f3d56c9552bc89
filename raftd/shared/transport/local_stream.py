"""A message stream between a client and a handler in the same process, without a socket or a task."""

from collections.abc import Sequence

from raftd.shared.errors import CANCELLED, Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call, LogFailure
from raftd.shared.transport.http2_stream import StreamMessages
from raftd.shared.transport.service import Handler, Method
from raftd.shared.transport.stream import StreamEnded


class LocalStream(StreamMessages):
    """The client's end. `serve` must be running.

    A message is delivered before `offer` returns. If its receiver responds at once, the response is deferred
    to the end of the event loop's turn, so that neither end is reentered.
    """

    def __init__(self, method: Method, log_failure: LogFailure) -> None:
        super().__init__(method.encode_request, method.decode_reply)
        self.metadata: dict[str, str] = {}
        self.is_delivering = False
        self._call = Call(method, (), None, "local")
        self._call.log_failure = log_failure
        requests, replies = _Direction(self, self, self._call), _Direction(self, self._call, self)
        requests.opposite, replies.opposite = replies, requests
        self.carry(requests, Stream(0, 0))
        self._call.carry(replies, Stream(0, 0))

    async def serve(self, handler: Handler) -> None:
        """Run the handler until it ends or `close` is called."""
        await self._call.answer(handler, None)
        self._call.over()
        self.over()

    def close(self) -> None:
        """Cancel the handler."""
        self._call.end(Status(CANCELLED, "the client has left"))

    def _end(self) -> Exception:
        return self._call.status or StreamEnded()


class _Direction:
    """Carries messages from one end to the other; see `raftd.shared.transport.http2_stream.Carrier`."""

    opposite: "_Direction"

    def __init__(self, stream: LocalStream, sender: StreamMessages, receiver: StreamMessages) -> None:
        self._stream = stream
        self._sender = sender
        self._receiver = receiver
        self._poller = Poller.get()
        self._deferred: list[bytes] = []
        self._delivered_bytes = 0
        self.unsent_bytes = 0
        """The bytes that the receiver has not taken yet."""

    def send_messages(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        is_scheduled = bool(self._deferred)
        self._deferred += [bytes(message) for message in messages]
        self.unsent_bytes += sum([len(message) for message in messages])
        if is_scheduled:
            return
        if self._stream.is_delivering:
            self._poller.call_soon(self._deliver)
        else:
            self._deliver()

    def _deliver(self) -> None:
        messages, self._deferred = self._deferred, []
        self._delivered_bytes = self.unsent_bytes
        self._stream.is_delivering = True
        try:
            self._receiver.arrived(messages, False)
        finally:
            self._stream.is_delivering = False

    def taken(self, stream: Stream, size: int) -> None:
        self.opposite.release()

    def release(self) -> None:
        """Let the sender continue, because the receiver has taken all delivered messages."""
        self.unsent_bytes -= self._delivered_bytes
        self._delivered_bytes = 0
        self._sender.on_writable()
