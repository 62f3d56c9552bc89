"""A message stream between a client and a handler in the same process, without a socket."""

from collections.abc import Sequence

import trio

from raftd.serving.transport.local_calls import log_unexpected
from raftd.serving.transport.service import Handler, in_task
from raftd.shared.http2.chunks import Serialized
from raftd.shared.http2.flow_control import Stream, detached_stream
from raftd.shared.tasks.polling import Poller
from raftd.shared.transport.call import Call, Metadata, client_left
from raftd.shared.transport.http2_stream import StreamMessages
from raftd.shared.transport.method import Method
from raftd.shared.transport.stream import StreamEnded


class LocalStream(StreamMessages):
    """The client's end, as an asynchronous context manager. `handler` serves it, in a task of `nursery`.

    A message is delivered before `offer` returns. If its receiver responds at once, the response is deferred
    to the end of the event loop's turn, so that neither end is reentered.
    """

    def __init__(
        self, method: Method, handler: Handler, nursery: trio.Nursery, metadata: Metadata = ()
    ) -> None:
        super().__init__(method.encode_request, method.decode_reply)
        self.metadata: dict[str, str] = {}
        self.is_delivering = False
        self._call = _LocalCall(method, handler, nursery, metadata, self)
        requests, replies = _Direction(self, self, self._call), _Direction(self, self._call, self)
        requests.opposite, replies.opposite = replies, requests
        self.carry(requests, detached_stream())
        self._call.carry(replies, detached_stream())

    async def __aenter__(self) -> LocalStream:
        self._call.execute()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._call.end(client_left())

    def _end(self) -> Exception:
        return self._call.status or StreamEnded()


class _LocalCall(Call):
    """The handler's end."""

    def __init__(
        self, method: Method, handler: Handler, nursery: trio.Nursery, metadata: Metadata, client: LocalStream
    ) -> None:
        super().__init__(method, in_task(handler), metadata, "local")
        self.log_failure = log_unexpected
        self._tasks = nursery
        self._client = client

    def _conclude(self) -> None:
        self.on_closed()
        self._client.on_closed()

    def _nursery(self) -> trio.Nursery:
        return self._tasks


class _Direction:
    """Carries messages from one end to the other; see `raftd.shared.transport.http2_stream.Carrier`."""

    opposite: _Direction

    def __init__(self, stream: LocalStream, sender: StreamMessages, receiver: StreamMessages) -> None:
        self._stream = stream
        self._sender = sender
        self._receiver = receiver
        self._poller = Poller.get()
        self._deferred: list[bytes] = []
        self.read_bytes = self._delivered_bytes = 0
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
            self._receiver.on_messages(messages, False)
        finally:
            self._stream.is_delivering = False

    def on_taken(self, stream: Stream, size: int) -> None:
        # An end reports what it has taken to the direction on which it sends, but the messages arrived on the
        # opposite one.
        self.opposite.release()

    def release(self) -> None:
        """Let the sender continue, because the receiver has taken all delivered messages."""
        self.unsent_bytes -= self._delivered_bytes
        self._delivered_bytes = 0
        self._sender.on_writable()
