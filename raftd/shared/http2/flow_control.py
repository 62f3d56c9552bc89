"""Outgoing flow control: turns data into frames as far as the other side's windows allow."""

import math
from collections import deque
from typing import Any, Final

from raftd.shared.http2 import frames
from raftd.shared.http2.grpc import NOTHING_READ
from raftd.shared.http2.header_blocks import NO_TABLE

_NOTHING: Final[deque[bytes | memoryview]] = deque(maxlen=0)
"""The shared, always empty queue of the streams that have never had to queue data."""


class Stream:
    """One call's HTTP/2 stream. `call` is for its owner's use."""

    # Class attributes serve as defaults: most streams need few of them, and setting each one takes time.
    call: Any = None
    unsent = _NOTHING
    """Data that is waiting for the other side's window."""
    unsent_bytes = 0
    waiting_since = math.inf
    """For detecting stalls: the connection's owner sets this to the current time, and sending any of `unsent`
    resets it to infinity."""
    ending: bytes | None = None
    """The frame that ends our side, to be sent after the data."""
    reader = NOTHING_READ
    received_bytes = 0
    """Includes incomplete messages, which show that the other side is alive."""
    ungranted_bytes = 0
    """Received bytes for which no window update has been sent yet."""
    extra_window = 0
    """How far the receive window exceeds the initial one."""
    untaken_bytes = 0
    """The part of `ungranted_bytes` in messages that the reader has not consumed."""
    as_chunks = False
    """True if large messages are received as `Chunks`."""
    is_answered = False
    """True if headers have been sent (by a server) or received (by a client)."""
    is_refused = False
    """True if further incoming data is dropped."""
    has_ended_here = False
    is_remote_closed = False

    def __init__(self, number: int, window: int) -> None:
        self.id = number
        self.window = window


def detached_stream() -> Stream:
    """Return a stream for a call that no HTTP/2 connection carries, and that so has no id or send window."""
    return Stream(number=0, window=0)


class Outgoing:
    """The frames to be sent, and the other side's windows.

    Invariants: `_waiting` holds the streams that are blocked only by the connection's window; `unsent_bytes`
    is the sum over all streams.
    """

    def __init__(self) -> None:
        self.frames: list[bytes | memoryview] = []
        self.framed_bytes = 0
        """The size of the data in `frames`, not counting small replies. After `take`, the size is exact."""
        self.stream_window = frames.INITIAL_WINDOW
        """The window of a new stream."""
        self.frame_bytes = frames.FRAME_BYTES_MIN
        self.unsent_bytes = 0
        self.waiting_since = math.inf
        """As in `Stream`, for any stream."""
        self.window = frames.INITIAL_WINDOW
        self._waiting: dict[int, Stream] = {}
        # The first header block announces that the dynamic table is not used.
        self._table_size_prefix = NO_TABLE

    @property
    def has_sent_headers(self) -> bool:
        """True once the first header block has been sent, so later ones need no prefix."""
        return not self._table_size_prefix

    def add_data(self, stream: Stream, data: bytes) -> None:
        """Send data on a stream, queuing what the stream's or the connection's window does not allow."""
        size = len(data)
        if not size:
            return  # grpclib takes an empty frame for the end of the stream
        if size <= stream.window and size <= self.window and size <= self.frame_bytes and not stream.unsent:
            stream.window -= size
            self.window -= size
            self.framed_bytes += size
            self.frames += frames.HEADER.pack(size >> 8, size & 255, frames.DATA, 0, stream.id), data
            return
        if stream.unsent is _NOTHING:
            stream.unsent = deque()
        if not self.unsent_bytes:
            self.waiting_since = math.inf
        stream.unsent.append(data)
        stream.unsent_bytes += size
        self.unsent_bytes += size
        self.send_unsent(stream)

    def take(self, bytes_max: float) -> bytes:
        """Remove and return all frames, or only the first ones if they exceed `bytes_max`."""
        if self.framed_bytes <= bytes_max:
            data = b"".join(self.frames)
            self.frames.clear()
            self.framed_bytes = 0
            return data
        count = size = 0
        while size < bytes_max and count < len(self.frames):
            size += len(self.frames[count])
            count += 1
        data = b"".join(self.frames[:count])
        del self.frames[:count]
        self.framed_bytes = sum(map(len, self.frames))
        return data

    def add_headers(self, number: int, flags: int, block: bytes) -> None:
        self.frames.append(self.header_frames(number, flags, block))

    def header_frames(self, number: int, flags: int, block: bytes) -> bytes:
        """Return the frames of a header block, usually one. They must be sent in the order of these calls."""
        if self._table_size_prefix:
            block, self._table_size_prefix = self._table_size_prefix + block, b""
        size = frames.FRAME_BYTES_MIN
        if len(block) <= size:
            return frames.frame(frames.HEADERS, flags | frames.END_HEADERS, number, block)
        parts = [block[begin : begin + size] for begin in range(0, len(block), size)]
        return b"".join(
            (
                frames.frame(frames.HEADERS, flags, number, parts[0]),
                *(frames.frame(frames.CONTINUATION, 0, number, part) for part in parts[1:-1]),
                frames.frame(frames.CONTINUATION, frames.END_HEADERS, number, parts[-1]),
            )
        )

    def send_unsent(self, stream: Stream) -> None:
        """Send what the windows allow."""
        while stream.unsent and stream.window > 0:
            if self.window <= 0:
                self._waiting[stream.id] = stream
                return
            self._send_frame(stream)

    def share_window(self) -> list[Stream]:
        """Send one frame of each waiting stream, round robin, until the connection's window is used up.
        Return the streams that sent something."""
        sent: dict[int, Stream] = {}
        while self.window > 0 and self._waiting:
            number, stream = next(iter(self._waiting.items()))
            del self._waiting[number]
            if stream.window <= 0:
                continue  # a setting has shrunk it meanwhile
            self._send_frame(stream)
            sent[number] = stream
            if stream.unsent and stream.window > 0:
                self._waiting[number] = stream
        return list(sent.values())

    def drop(self, stream: Stream) -> None:
        """Discard a stream's unsent data."""
        if stream.unsent:
            stream.unsent.clear()
            self.unsent_bytes -= stream.unsent_bytes
            stream.unsent_bytes = 0
            self._waiting.pop(stream.id, None)

    def _send_frame(self, stream: Stream) -> None:
        first = stream.unsent[0]
        size = min(stream.window, self.window, self.frame_bytes)
        if len(first) <= size:
            size = len(first)
            part: bytes | memoryview = stream.unsent.popleft()
        else:
            whole = memoryview(first)
            part, stream.unsent[0] = whole[:size], whole[size:]
        stream.window -= size
        self.window -= size
        stream.unsent_bytes -= size
        self.unsent_bytes -= size
        self.framed_bytes += size
        self.waiting_since = stream.waiting_since = math.inf
        self.frames += frames.header(size, frames.DATA, 0, stream.id), part
