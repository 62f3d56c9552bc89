"""A sans-I/O HTTP/2 connection: received bytes become events, and method calls become bytes to send.

This module has what both sides share: frames, settings, flow control, and limits on the resources that the
other side can consume. `raftd.shared.http2.server` and `raftd.shared.http2.client` add their side of a gRPC
call.
"""

import math
from collections.abc import Sequence
from struct import Struct
from typing import Any, Final

from raftd.shared.errors import INTERNAL, RESOURCE_EXHAUSTED, Status
from raftd.shared.http2 import frames
from raftd.shared.http2.chunks import Serialized, pieces_of
from raftd.shared.http2.events import Broken, GoingAway, Ponged, Received, Refused, Reset, Writable
from raftd.shared.http2.flow_control import Outgoing, Stream
from raftd.shared.http2.frames import ErrorCode, Setting
from raftd.shared.http2.grpc import NOTHING_READ, BadMessage, MessageReader, message_prefix
from raftd.shared.http2.header_blocks import Block, BlockReader, KnownBlocks, Malformed

_SETTING: Final = Struct(">HI")

STREAM_WINDOW: Final = 1024 * 1024
"""The bytes that the other side may send on a stream before the reader consumes them."""
CONNECTION_WINDOW: Final = 16 * 1024 * 1024
"""The window for all streams together. It is replenished as data arrives, or streams with idle readers would
block the others; `HELD_BYTES_MAX` bounds the memory instead."""
HELD_BYTES_MAX: Final = 256 * 1024 * 1024
"""The limit on a connection's incomplete messages; a stream that would exceed it is refused."""
FRAME_BYTES: Final = 64 * 1024
"""The largest frame accepted: four times the protocol's minimum, to cut the per-frame cost of large messages.
It is no larger because an incomplete frame is copied whenever more of it arrives."""
JOINED_BYTES_MAX: Final = 10 * 1024 * 1024
"""A larger message is not copied to prepend its length."""
HEADER_BLOCK_BYTES_MAX: Final = 64 * 1024
CONTINUATIONS_MAX: Final = 16
"""The maximum number of frames in one header block."""
FRAMES_PER_INTERVAL: Final = 20_000
"""Frames without call data, such as pings, allowed per interval before the connection is throttled."""
RESETS_PER_INTERVAL: Final = 5_000
"""Stream resets, by either side, allowed per interval before the connection is throttled."""
PONG_HELD_BYTES: Final = 16 * 1024
"""A delayed ping acknowledgement is sent once this much data has been, because window sizes then start to
matter."""
CONNECTION_GRANT_BYTES: Final = CONNECTION_WINDOW // 2
STREAM_GRANT_BYTES: Final = STREAM_WINDOW // 2
DEFAULT_WINDOW_GRANT_BYTES: Final = frames.INITIAL_WINDOW // 2
"""Each window is replenished once half of it is used."""


class Failure(Exception):
    """A protocol violation by the other side that ends the connection."""

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(code, text)
        self.code, self.text = code, text


class Connection[T]:
    """The common base of both sides. `receive` returns events, and `data_to_send` returns the output."""

    held_bytes_max = HELD_BYTES_MAX

    def __init__(self, known: KnownBlocks[T], message_bytes_max: int, settings: dict[Setting, int]) -> None:
        self.streams: dict[int, Stream] = {}
        self.outgoing = Outgoing()
        self._held_pong = b""
        """The delayed acknowledgement of a bandwidth-probing ping."""
        self._bytes_since_ping = 0
        self._sent_bytes = 0
        """The size of the last output."""
        self.message_bytes_max = message_bytes_max
        self._untaken_bytes_max = message_bytes_max + STREAM_WINDOW
        """A stream's window already enforces this, unless messages are compressed."""
        self.last_stream = 0
        """The highest stream id that the client has opened."""
        self.is_handshake_done = False
        """True once the other side has sent its settings."""
        self.is_over = False
        self._takes_up_to = frames.STREAM_MAX
        """The highest of the other side's stream ids that will be processed."""
        self._blocks = BlockReader(known)
        self._rest = b""
        self._block: tuple[int, int, list[bytes]] | None = None
        """The stream id, flags and parts of an incomplete header block."""
        self._events: list[Any] = []
        self._ungranted_bytes = 0
        self._grant_above_bytes = DEFAULT_WINDOW_GRANT_BYTES
        """A stream's window is replenished once this much of it is used. Until the other side has sent more
        than the default window, it may have ignored the larger window in our settings."""
        self._due_for_grant: dict[int, Stream] = {}
        self._held_bytes = 0
        self._idle_frames = 0
        self._resets = 0
        self.outgoing.frames.append(
            frames.settings(
                {
                    Setting.HEADER_TABLE_SIZE: 0,
                    Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
                    Setting.MAX_FRAME_SIZE: FRAME_BYTES,
                    Setting.MAX_HEADER_LIST_SIZE: HEADER_BLOCK_BYTES_MAX,
                    **settings,
                }
            )
            + frames.frame(
                frames.WINDOW_UPDATE, 0, 0, frames.number(CONNECTION_WINDOW - frames.INITIAL_WINDOW)
            )
        )

    # Input.

    def receive(self, data: bytes) -> list[Any]:
        """Process received bytes and return the resulting events. None follow `Broken`."""
        if self.is_over:
            return []
        events = self._events = []
        try:
            if self._rest:
                data = self._rest + data
            if (
                not self.is_handshake_done
                and len(data) > 4
                and (data[3] != frames.SETTINGS or data[4] & frames.ACK)
            ):
                raise Failure(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            self._rest = self._take_frames(data)
            # A sender that is in the middle of a frame is not waiting for a window.
            while self._due_for_grant and not self._rest:
                self._grant(self._due_for_grant.popitem()[1])
        except Failure as failure:
            self._fail(failure)
        except Malformed as malformed:
            self._fail(Failure(ErrorCode.COMPRESSION_ERROR, str(malformed)))
        self._events = []  # do not keep the last messages alive
        return events

    def taken(self, stream: Stream, size: int) -> None:
        """Record that the reader has consumed this many bytes, so the other side may send as many more."""
        stream.untaken_bytes -= size
        self._grant(stream)

    @property
    def is_over_rate_limit(self) -> bool:
        """True if the other side has exceeded its rate limits, and must wait for the next interval."""
        return self._idle_frames > FRAMES_PER_INTERVAL or self._resets > RESETS_PER_INTERVAL

    @property
    def is_receiving(self) -> bool:
        """True while a frame, a header block or a message is incomplete."""
        return bool(self._rest) or self._block is not None or self._held_bytes > 0

    def new_interval(self) -> None:
        self._idle_frames = self._resets = 0

    def _take_frames(self, data: bytes) -> bytes:
        """Handle all complete frames, and return the rest."""
        begin, available = 0, len(data)
        unpack = frames.HEADER.unpack_from
        while available - begin >= 9:
            high, low, kind, flags, number = unpack(data, begin)
            size = high << 8 | low
            if size > FRAME_BYTES:
                raise Failure(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            end = begin + 9 + size
            if end > available:
                break
            payload = data[begin + 9 : end]
            begin = end
            number &= frames.STREAM_MAX
            if self._block is not None and kind != frames.CONTINUATION:
                raise Failure(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")
            if kind == frames.DATA:
                self._take_data(number, flags, payload)
            elif kind == frames.HEADERS:
                self._take_headers(number, flags, payload)
            else:
                self._take_other(kind, number, flags, payload)
        return data[begin:]

    def _take_data(self, number: int, flags: int, payload: bytes) -> None:
        size = len(payload)
        self._ungranted_bytes += size
        if self._ungranted_bytes > CONNECTION_GRANT_BYTES:
            self._send_window(0, self._ungranted_bytes)
            self._ungranted_bytes = 0
        stream = self.streams.get(number)
        if stream is None:
            if number == 0 or self._is_idle(number):
                raise Failure(ErrorCode.PROTOCOL_ERROR, f"data on stream {number}, which is not open")
            self._idle_frames += not payload
            return  # sent before the other side knew that the stream had ended
        if stream.has_ended_there:
            self._reset(stream, ErrorCode.STREAM_CLOSED)
            return
        stream.received_bytes += size
        stream.ungranted_bytes += size
        if stream.ungranted_bytes > frames.INITIAL_WINDOW:
            self._grant_above_bytes = STREAM_GRANT_BYTES
            if stream.ungranted_bytes > STREAM_WINDOW + stream.extra_window:
                self._reset(stream, ErrorCode.FLOW_CONTROL_ERROR)
                return
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        ended = stream.has_ended_there = bool(flags & frames.END_STREAM)
        if stream.is_refused:
            return
        self._take_messages(stream, payload, ended)

    def _take_messages(self, stream: Stream, payload: bytes, ended: bool) -> None:
        """Pass on the messages that a DATA frame completes."""
        if stream.reader is NOTHING_READ:
            stream.reader = MessageReader(self.message_bytes_max, as_chunks=stream.as_chunks)
        held = stream.reader.held_bytes
        try:
            messages = stream.reader.feed(payload)
        except BadMessage as bad:
            self._held_bytes -= held
            self._refuse(stream, RESOURCE_EXHAUSTED if bad.too_large else INTERNAL, str(bad))
            return
        self._held_bytes += stream.reader.held_bytes - held
        if self._held_bytes > self.held_bytes_max:
            self._refuse(stream, RESOURCE_EXHAUSTED, "this connection's unfinished messages are too large")
            return
        if ended:
            if stream.reader.held_bytes:
                self._refuse(stream, INTERNAL, "the last message is incomplete")
                return
        elif not payload:
            self._idle_frames += 1
        if messages or ended:
            stream.untaken_bytes += sum(map(len, messages))
            if stream.untaken_bytes > self._untaken_bytes_max:
                self._refuse(
                    stream, RESOURCE_EXHAUSTED, "the total size of the decompressed messages is too large"
                )
                return
            self._events.append(Received(stream, messages, ended))
        elif stream.ungranted_bytes > STREAM_GRANT_BYTES:
            self._grant(stream)
        elif stream.ungranted_bytes > self._grant_above_bytes:
            self._due_for_grant[stream.id] = stream

    def _refuse(self, stream: Stream, code: int, text: str) -> None:
        stream.is_refused = True
        self._held_bytes -= stream.reader.held_bytes
        stream.reader.drop()
        self._events.append(Refused(stream, Status(code, text)))

    def _take_headers(self, number: int, flags: int, payload: bytes) -> None:
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        if flags & frames.WITH_PRIORITY:
            if len(payload) < 5:
                raise Failure(ErrorCode.FRAME_SIZE_ERROR, "truncated priority field")
            if int.from_bytes(payload[:4], "big") & frames.STREAM_MAX == number:
                raise Failure(ErrorCode.PROTOCOL_ERROR, f"stream {number} depends on itself")
            payload = payload[5:]
        if flags & frames.END_HEADERS:
            self._headers(number, bool(flags & frames.END_STREAM), self._blocks.read(payload))
        else:
            self._block = number, flags, [payload]

    def _take_other(self, kind: int, number: int, flags: int, payload: bytes) -> None:
        self._idle_frames += 1
        if kind == frames.WINDOW_UPDATE:
            self._take_window(number, payload)
        elif kind == frames.PING:
            _check(number == 0 and len(payload) == 8, len(payload) != 8, "malformed PING frame")
            if flags & frames.ACK:
                self._events.append(Ponged())
            else:
                self._take_ping(payload)
        elif kind == frames.SETTINGS:
            self._take_settings(number, flags, payload)
        elif kind == frames.RST_STREAM:
            self._take_reset(number, payload)
        elif kind == frames.CONTINUATION:
            self._take_continuation(number, flags, payload)
        elif kind == frames.GOAWAY:
            _check(number == 0 and len(payload) >= 8, len(payload) < 8, "malformed GOAWAY frame")
            last, code = (int.from_bytes(payload[at : at + 4], "big") for at in (0, 4))
            self._events.append(
                GoingAway(last & frames.STREAM_MAX, code, payload[8:].decode("utf-8", "replace"))
            )
        elif kind == frames.PRIORITY:
            self._take_priority(number, payload)
        elif kind == frames.PUSH_PROMISE:
            raise Failure(ErrorCode.PROTOCOL_ERROR, "unexpected PUSH_PROMISE frame")
        # Frames of unknown types are extensions, and are skipped.

    def _take_ping(self, payload: bytes) -> None:
        self.answer_ping()  # keep acknowledgements in order
        self._held_pong, self._bytes_since_ping = frames.frame(frames.PING, frames.ACK, 0, payload), 0
        if not self._may_hold_pong(payload):
            self.answer_ping()

    def _may_hold_pong(self, payload: bytes) -> bool:
        """True if the acknowledgement of this ping may be delayed."""
        return False

    def _take_priority(self, number: int, payload: bytes) -> None:
        """Validate a PRIORITY frame, which is otherwise ignored."""
        _check(number != 0, False, "PRIORITY frame without a stream")
        if len(payload) == 5 and int.from_bytes(payload[:4], "big") & frames.STREAM_MAX != number:
            return
        code = ErrorCode.PROTOCOL_ERROR if len(payload) == 5 else ErrorCode.FRAME_SIZE_ERROR
        if self._is_idle(number):  # an idle stream must not be reset
            raise Failure(code, "malformed PRIORITY frame")
        self._reset_number(number, code)

    def _take_continuation(self, number: int, flags: int, payload: bytes) -> None:
        if self._block is None or self._block[0] != number:
            raise Failure(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without a header block")
        _, first_flags, parts = self._block
        parts.append(payload)
        if len(parts) > CONTINUATIONS_MAX or sum(map(len, parts)) > HEADER_BLOCK_BYTES_MAX:
            raise Failure(ErrorCode.ENHANCE_YOUR_CALM, "header block is too long")
        if flags & frames.END_HEADERS:
            self._block = None
            self._headers(number, bool(first_flags & frames.END_STREAM), self._blocks.read(b"".join(parts)))

    def _take_reset(self, number: int, payload: bytes) -> None:
        _check(number != 0 and len(payload) == 4, len(payload) != 4, "malformed RST_STREAM frame")
        if self._is_idle(number):
            raise Failure(ErrorCode.PROTOCOL_ERROR, f"RST_STREAM for stream {number}, which was never opened")
        if (stream := self._forget(number)) is not None:
            self._resets += 1
            self._events.append(Reset(stream, int.from_bytes(payload, "big")))

    def _take_settings(self, number: int, flags: int, payload: bytes) -> None:
        is_acknowledgement = bool(flags & frames.ACK)
        wrong_size = len(payload) % 6 != 0 or (is_acknowledgement and len(payload) != 0)
        _check(number == 0 and not wrong_size, wrong_size, "malformed SETTINGS frame")
        if is_acknowledgement:
            return
        # Use only the last value of a repeated setting, because each can cost a walk over all streams.
        settings = dict(_SETTING.iter_unpack(payload))
        for name, value in settings.items():
            self._set(name, value)
        self.is_handshake_done = True
        self.outgoing.frames.append(frames.frame(frames.SETTINGS, frames.ACK, 0))
        # Only after the acknowledgement: grpcio drops a stream that exceeds the window acknowledged so far.
        if Setting.INITIAL_WINDOW_SIZE in settings:
            for stream in list(self.streams.values()):
                self._resume_stream(stream)

    def _set(self, name: int, value: int) -> None:
        if name == Setting.INITIAL_WINDOW_SIZE:
            if value > frames.STREAM_MAX:
                raise Failure(ErrorCode.FLOW_CONTROL_ERROR, "the initial window size exceeds the maximum")
            change, self.outgoing.stream_window = value - self.outgoing.stream_window, value
            self._idle_frames += len(self.streams)
            for stream in self.streams.values():
                stream.window += change  # which may make it negative
                if stream.window > frames.STREAM_MAX:
                    raise Failure(ErrorCode.FLOW_CONTROL_ERROR, "a stream's window exceeds the maximum")
        elif name == Setting.MAX_FRAME_SIZE:
            if not frames.FRAME_BYTES_MIN <= value <= frames.FRAME_BYTES_MAX:
                raise Failure(ErrorCode.PROTOCOL_ERROR, f"invalid maximum frame size {value}")
            self.outgoing.frame_bytes = value
        elif name == Setting.ENABLE_PUSH and value > 1:
            raise Failure(ErrorCode.PROTOCOL_ERROR, "invalid value for SETTINGS_ENABLE_PUSH")

    def _take_window(self, number: int, payload: bytes) -> None:
        _check(len(payload) == 4, True, "malformed WINDOW_UPDATE frame")
        more = int.from_bytes(payload, "big") & frames.STREAM_MAX
        if number == 0:
            self.outgoing.window += more
            if more == 0 or self.outgoing.window > frames.STREAM_MAX:
                code = ErrorCode.FLOW_CONTROL_ERROR if more else ErrorCode.PROTOCOL_ERROR
                raise Failure(code, "the connection's window increment is zero, or exceeds the maximum")
            for sender in self.outgoing.share_window():
                self._after_sending(sender)
            return
        if (stream := self.streams.get(number)) is None:
            if self._is_idle(number):
                raise Failure(
                    ErrorCode.PROTOCOL_ERROR, f"WINDOW_UPDATE for stream {number}, which is not open"
                )
            return
        stream.window += more
        if more == 0 or stream.window > frames.STREAM_MAX:
            self._reset(stream, ErrorCode.FLOW_CONTROL_ERROR if more else ErrorCode.PROTOCOL_ERROR)
        else:
            self._resume_stream(stream)

    def _headers(self, number: int, ended: bool, block: Block[T]) -> None:
        """Handle a complete header block."""
        raise NotImplementedError

    def _is_idle(self, number: int) -> bool:
        """True if the stream was never open."""
        raise NotImplementedError

    # Output.

    def data_to_send(self, bytes_max: float = math.inf) -> bytes:
        """Return the output accumulated since the last call. Beyond about `bytes_max`, frames are left in
        `outgoing` for the next call."""
        if not self.outgoing.frames:
            return b""
        data = self.outgoing.take(bytes_max)
        self._sent_bytes = len(data)
        if self._held_pong:
            self._bytes_since_ping += len(data)
            if self._bytes_since_ping >= PONG_HELD_BYTES and not self.outgoing.frames:
                self.answer_ping()
                return data + self.outgoing.take(bytes_max)
        return data

    def answer_ping(self) -> None:
        """Send the delayed ping acknowledgement, if there is one."""
        if self._held_pong:
            self.outgoing.frames.append(self._held_pong)
            self._held_pong = b""

    def ping(self) -> None:
        self.outgoing.frames.append(frames.frame(frames.PING, 0, 0, bytes(8)))

    def go_away(self, last_stream: int, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Send GOAWAY: the other side must open no more streams, and those up to `last_stream` finish
        normally."""
        payload = frames.number(last_stream) + frames.number(code) + text.encode()
        self.outgoing.frames.append(frames.frame(frames.GOAWAY, 0, 0, payload))

    def leave(self, code: ErrorCode = ErrorCode.NO_ERROR, text: str = "") -> None:
        """Send the last GOAWAY before the connection is closed, and process no more input. Idempotent."""
        if not self.is_over:
            self.is_over = True
            self.go_away(min(self.last_stream, self._takes_up_to), code, text)

    def send(self, stream: Stream, message: Serialized) -> None:
        """Send a message, or queue it until the other side's window allows. Does nothing if the stream has
        ended."""
        if stream.id in self.streams:
            prefix = message_prefix(message)
            if isinstance(message, bytes) and len(message) <= JOINED_BYTES_MAX:
                self.outgoing.add_data(stream, prefix + message)
                return
            for piece in (prefix, *pieces_of(message)):
                self.outgoing.add_data(stream, piece)

    def send_all(self, stream: Stream, messages: Sequence[Serialized]) -> None:
        """Send several messages in as few frames as possible."""
        if stream.id not in self.streams:
            return
        small = [
            message for message in messages if isinstance(message, bytes) and len(message) <= JOINED_BYTES_MAX
        ]
        if len(small) < len(messages):
            for message in messages:
                self.send(stream, message)
            return
        pieces = [piece for message in small for piece in (message_prefix(message), message)]
        self.outgoing.add_data(stream, b"".join(pieces))

    def reset(self, stream: Stream, code: ErrorCode) -> None:
        """Reset a stream. Does nothing if it has ended."""
        if self._forget(stream.id) is not None:
            self.outgoing.frames.append(frames.frame(frames.RST_STREAM, 0, stream.id, frames.number(code)))

    def _resume_stream(self, stream: Stream) -> None:
        """Send the queued data that a larger window now allows."""
        if stream.unsent:
            self.outgoing.send_unsent(stream)
            self._after_sending(stream)

    def _after_sending(self, stream: Stream) -> None:
        if not stream.unsent and stream.ending is not None:
            ending, stream.ending = stream.ending, None
            self._end(stream, ending)
        else:
            self._events.append(Writable(stream))

    def _end(self, stream: Stream, ending: bytes) -> None:
        """Send the frame that ends our side of a stream, after its data."""
        if stream.unsent:
            stream.ending = ending
            return
        self.outgoing.frames.append(ending)
        stream.has_ended_here = True
        if stream.has_ended_there:
            self._forget(stream.id)
        else:
            self._ended_first(stream)

    def _ended_first(self, stream: Stream) -> None:
        """Called when our side of a stream has ended before the other side."""

    def _grant(self, stream: Stream) -> None:
        more = stream.ungranted_bytes - stream.untaken_bytes
        if more > self._grant_above_bytes and not stream.has_ended_there and stream.id in self.streams:
            stream.ungranted_bytes -= more
            self._send_window(stream.id, more)

    def _send_window(self, number: int, more: int) -> None:
        self.outgoing.frames.append(frames.frame(frames.WINDOW_UPDATE, 0, number, frames.number(more)))

    # Closing streams.

    def _forget(self, number: int) -> Stream | None:
        stream = self.streams.pop(number, None)
        if stream is not None:
            self._held_bytes -= stream.reader.held_bytes
            self.outgoing.drop(stream)
            if self._due_for_grant:
                self._due_for_grant.pop(number, None)
        return stream

    def _reset(self, stream: Stream, code: ErrorCode) -> None:
        """Reset a stream on which the other side has violated the protocol."""
        self._resets += 1
        self.reset(stream, code)
        self._events.append(Reset(stream, code))

    def _reset_number(self, number: int, code: ErrorCode) -> None:
        if (stream := self.streams.get(number)) is not None:
            self._reset(stream, code)
        else:
            self._resets += 1
            self.outgoing.frames.append(frames.frame(frames.RST_STREAM, 0, number, frames.number(code)))

    def _fail(self, failure: Failure) -> None:
        self.leave(failure.code, failure.text)
        self._events.append(Broken(failure.code, failure.text))


def _check(is_valid: bool, has_wrong_size: bool, text: str) -> None:
    if not is_valid:
        raise Failure(ErrorCode.FRAME_SIZE_ERROR if has_wrong_size else ErrorCode.PROTOCOL_ERROR, text)


def _without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise Failure(ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]
