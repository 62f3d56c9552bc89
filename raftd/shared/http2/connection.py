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
_FRAME_HEADER_BYTES: Final = 9
_PRIORITY_BYTES: Final = 5
"""A priority field: the id of the stream depended on, in four bytes, and a weight."""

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
        self._last_output_bytes = 0
        self.message_bytes_max = message_bytes_max
        self._untaken_bytes_max = message_bytes_max + STREAM_WINDOW
        """A stream's window already enforces this, unless messages are compressed."""
        self.last_stream = 0
        """The highest stream id that the client has opened."""
        self.is_handshake_done = False
        """True once the other side has sent its settings."""
        self.is_over = False
        self._accepted_stream_id_max = frames.STREAM_MAX
        """The highest of the other side's stream ids that will be processed."""
        self._block_reader = BlockReader(known)
        self._partial_frame = b""
        self._partial_block: tuple[int, int, list[bytes]] | None = None
        """The stream id, flags and parts of an incomplete header block."""
        self._events: list[Any] = []
        self._ungranted_bytes = 0
        """The data received since the connection's window was last *granted*, that is, replenished."""
        self._grant_above_bytes = DEFAULT_WINDOW_GRANT_BYTES
        """A stream's window is replenished once this much of it is used. Until the other side has sent more
        than the default window, it may have ignored the larger window in our settings."""
        self._due_for_grant: dict[int, Stream] = {}
        self._held_bytes = 0
        """The total size of the streams' incomplete messages."""
        self._frames_without_data = 0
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
            if self._partial_frame:
                data = self._partial_frame + data
            # Bytes 3 and 4 of a frame are its type and its flags.
            if (
                not self.is_handshake_done
                and len(data) > 4
                and (data[3] != frames.SETTINGS or data[4] & frames.ACK)
            ):
                raise Failure(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            self._partial_frame = self._take_frames(data)
            # A sender that is in the middle of a frame is not waiting for a window.
            while self._due_for_grant and not self._partial_frame:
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
        return self._frames_without_data > FRAMES_PER_INTERVAL or self._resets > RESETS_PER_INTERVAL

    @property
    def is_receiving(self) -> bool:
        """True while a frame, a header block or a message is incomplete."""
        return bool(self._partial_frame) or self._partial_block is not None or self._held_bytes > 0

    def new_interval(self) -> None:
        self._frames_without_data = self._resets = 0

    def _take_frames(self, data: bytes) -> bytes:
        """Handle all complete frames, and return the rest."""
        begin, available = 0, len(data)
        unpack = frames.HEADER.unpack_from
        while available - begin >= _FRAME_HEADER_BYTES:
            size_high, size_low, kind, flags, stream_id = unpack(data, begin)
            size = size_high << 8 | size_low
            if size > FRAME_BYTES:
                raise Failure(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {size} bytes")
            end = begin + _FRAME_HEADER_BYTES + size
            if end > available:
                break
            payload = data[begin + _FRAME_HEADER_BYTES : end]
            begin = end
            stream_id &= frames.STREAM_MAX
            if self._partial_block is not None and kind != frames.CONTINUATION:
                raise Failure(ErrorCode.PROTOCOL_ERROR, "a header block was interrupted")
            if kind == frames.DATA:
                self._take_data(stream_id, flags, payload)
            elif kind == frames.HEADERS:
                self._take_headers(stream_id, flags, payload)
            else:
                self._take_other(kind, stream_id, flags, payload)
        return data[begin:]

    def _take_data(self, stream_id: int, flags: int, payload: bytes) -> None:
        size = len(payload)
        self._ungranted_bytes += size
        if self._ungranted_bytes > CONNECTION_GRANT_BYTES:
            self._send_window_update(0, self._ungranted_bytes)
            self._ungranted_bytes = 0
        stream = self.streams.get(stream_id)
        if stream is None:
            if stream_id == 0 or self._is_idle(stream_id):
                raise Failure(ErrorCode.PROTOCOL_ERROR, f"data on stream {stream_id}, which is not open")
            if not payload:
                self._frames_without_data += 1
            return  # sent before the other side knew that the stream had ended
        if stream.is_remote_closed:
            self._reset_for_violation(stream, ErrorCode.STREAM_CLOSED)
            return
        stream.received_bytes += size
        stream.ungranted_bytes += size
        if stream.ungranted_bytes > frames.INITIAL_WINDOW:
            self._grant_above_bytes = STREAM_GRANT_BYTES
            if stream.ungranted_bytes > STREAM_WINDOW + stream.extra_window:
                self._reset_for_violation(stream, ErrorCode.FLOW_CONTROL_ERROR)
                return
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        ended = stream.is_remote_closed = bool(flags & frames.END_STREAM)
        if stream.is_refused:
            return
        self._take_messages(stream, payload, ended)

    def _take_messages(self, stream: Stream, payload: bytes, ended: bool) -> None:
        """Pass on the messages that a DATA frame completes."""
        if stream.reader is NOTHING_READ:
            stream.reader = MessageReader(self.message_bytes_max, as_chunks=stream.as_chunks)
        held_bytes_before = stream.reader.held_bytes
        try:
            messages = stream.reader.feed(payload)
        except BadMessage as bad:
            self._held_bytes -= held_bytes_before
            self._refuse(stream, RESOURCE_EXHAUSTED if bad.too_large else INTERNAL, str(bad))
            return
        self._held_bytes += stream.reader.held_bytes - held_bytes_before
        if self._held_bytes > self.held_bytes_max:
            self._refuse(stream, RESOURCE_EXHAUSTED, "this connection's unfinished messages are too large")
            return
        if ended:
            if stream.reader.held_bytes:
                self._refuse(stream, INTERNAL, "the last message is incomplete")
                return
        elif not payload:
            self._frames_without_data += 1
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

    def _take_headers(self, stream_id: int, flags: int, payload: bytes) -> None:
        if flags & frames.PADDED:
            payload = _without_padding(payload)
        if flags & frames.WITH_PRIORITY:
            if len(payload) < _PRIORITY_BYTES:
                raise Failure(ErrorCode.FRAME_SIZE_ERROR, "truncated priority field")
            if int.from_bytes(payload[:4], "big") & frames.STREAM_MAX == stream_id:
                raise Failure(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} depends on itself")
            payload = payload[_PRIORITY_BYTES:]
        if flags & frames.END_HEADERS:
            self._on_header_block(
                stream_id, bool(flags & frames.END_STREAM), self._block_reader.read(payload)
            )
        else:
            self._partial_block = stream_id, flags, [payload]

    def _take_other(self, kind: int, stream_id: int, flags: int, payload: bytes) -> None:
        self._frames_without_data += 1
        if kind == frames.WINDOW_UPDATE:
            self._take_window(stream_id, payload)
        elif kind == frames.PING:
            _check(stream_id == 0 and len(payload) == 8, len(payload) != 8, "malformed PING frame")
            if flags & frames.ACK:
                self._events.append(Ponged())
            else:
                self._take_ping(payload)
        elif kind == frames.SETTINGS:
            self._take_settings(stream_id, flags, payload)
        elif kind == frames.RST_STREAM:
            self._take_reset(stream_id, payload)
        elif kind == frames.CONTINUATION:
            self._take_continuation(stream_id, flags, payload)
        elif kind == frames.GOAWAY:
            _check(stream_id == 0 and len(payload) >= 8, len(payload) < 8, "malformed GOAWAY frame")
            last_stream, code = (int.from_bytes(payload[at : at + 4], "big") for at in (0, 4))
            self._events.append(
                GoingAway(last_stream & frames.STREAM_MAX, code, payload[8:].decode("utf-8", "replace"))
            )
        elif kind == frames.PRIORITY:
            self._take_priority(stream_id, payload)
        elif kind == frames.PUSH_PROMISE:
            raise Failure(ErrorCode.PROTOCOL_ERROR, "unexpected PUSH_PROMISE frame")
        # Frames of unknown types are extensions, and are skipped.

    def _take_ping(self, payload: bytes) -> None:
        self.answer_ping()  # keep acknowledgements in order
        self._held_pong = frames.frame(frames.PING, frames.ACK, 0, payload)
        self._bytes_since_ping = 0
        if not self._may_hold_pong(payload):
            self.answer_ping()

    def _may_hold_pong(self, payload: bytes) -> bool:
        """True if the acknowledgement of this ping may be delayed."""
        return False

    def _take_priority(self, stream_id: int, payload: bytes) -> None:
        """Validate a PRIORITY frame, which is otherwise ignored."""
        _check(stream_id != 0, False, "PRIORITY frame without a stream")
        has_right_size = len(payload) == _PRIORITY_BYTES
        if has_right_size and int.from_bytes(payload[:4], "big") & frames.STREAM_MAX != stream_id:
            return
        code = ErrorCode.PROTOCOL_ERROR if has_right_size else ErrorCode.FRAME_SIZE_ERROR
        if self._is_idle(stream_id):  # an idle stream must not be reset
            raise Failure(code, "malformed PRIORITY frame")
        self._reset_by_id(stream_id, code)

    def _take_continuation(self, stream_id: int, flags: int, payload: bytes) -> None:
        if self._partial_block is None or self._partial_block[0] != stream_id:
            raise Failure(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without a header block")
        _, first_flags, parts = self._partial_block
        parts.append(payload)
        if len(parts) > CONTINUATIONS_MAX or sum(map(len, parts)) > HEADER_BLOCK_BYTES_MAX:
            raise Failure(ErrorCode.ENHANCE_YOUR_CALM, "header block is too long")
        if flags & frames.END_HEADERS:
            self._partial_block = None
            self._on_header_block(
                stream_id, bool(first_flags & frames.END_STREAM), self._block_reader.read(b"".join(parts))
            )

    def _take_reset(self, stream_id: int, payload: bytes) -> None:
        _check(stream_id != 0 and len(payload) == 4, len(payload) != 4, "malformed RST_STREAM frame")
        if self._is_idle(stream_id):
            raise Failure(
                ErrorCode.PROTOCOL_ERROR, f"RST_STREAM for stream {stream_id}, which was never opened"
            )
        if (stream := self._forget(stream_id)) is not None:
            self._resets += 1
            self._events.append(Reset(stream, int.from_bytes(payload, "big")))

    def _take_settings(self, stream_id: int, flags: int, payload: bytes) -> None:
        is_acknowledgement = bool(flags & frames.ACK)
        wrong_size = len(payload) % _SETTING.size != 0 or (is_acknowledgement and len(payload) != 0)
        _check(stream_id == 0 and not wrong_size, wrong_size, "malformed SETTINGS frame")
        if is_acknowledgement:
            return
        # Use only the last value of a repeated setting, because each can cost a walk over all streams.
        settings = dict(_SETTING.iter_unpack(payload))
        for name, value in settings.items():
            self._apply_setting(name, value)
        self.is_handshake_done = True
        self.outgoing.frames.append(frames.frame(frames.SETTINGS, frames.ACK, 0))
        # Only after the acknowledgement: grpcio drops a stream that exceeds the window acknowledged so far.
        if Setting.INITIAL_WINDOW_SIZE in settings:
            for stream in list(self.streams.values()):
                self._resume_stream(stream)

    def _apply_setting(self, name: int, value: int) -> None:
        if name == Setting.INITIAL_WINDOW_SIZE:
            if value > frames.STREAM_MAX:
                raise Failure(ErrorCode.FLOW_CONTROL_ERROR, "the initial window size exceeds the maximum")
            change = value - self.outgoing.stream_window
            self.outgoing.stream_window = value
            self._frames_without_data += len(self.streams)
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

    def _take_window(self, stream_id: int, payload: bytes) -> None:
        _check(len(payload) == 4, True, "malformed WINDOW_UPDATE frame")
        increment = int.from_bytes(payload, "big") & frames.STREAM_MAX
        if stream_id == 0:
            self.outgoing.window += increment
            if increment == 0 or self.outgoing.window > frames.STREAM_MAX:
                code = ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
                raise Failure(code, "the connection's window increment is zero, or exceeds the maximum")
            for sender in self.outgoing.share_window():
                self._after_sending(sender)
            return
        if (stream := self.streams.get(stream_id)) is None:
            if self._is_idle(stream_id):
                raise Failure(
                    ErrorCode.PROTOCOL_ERROR, f"WINDOW_UPDATE for stream {stream_id}, which is not open"
                )
            return
        stream.window += increment
        if increment == 0 or stream.window > frames.STREAM_MAX:
            self._reset_for_violation(
                stream, ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
            )
        else:
            self._resume_stream(stream)

    def _on_header_block(self, stream_id: int, ended: bool, block: Block[T]) -> None:
        """Handle a complete header block."""
        raise NotImplementedError

    def _is_idle(self, stream_id: int) -> bool:
        """True if the stream was never open."""
        raise NotImplementedError

    # Output.

    def data_to_send(self, bytes_max: float = math.inf) -> bytes:
        """Return the output accumulated since the last call. Beyond about `bytes_max`, frames are left in
        `outgoing` for the next call."""
        if not self.outgoing.frames:
            return b""
        data = self.outgoing.take(bytes_max)
        self._last_output_bytes = len(data)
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
            self.go_away(min(self.last_stream, self._accepted_stream_id_max), code, text)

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
        if stream.is_remote_closed:
            self._forget(stream.id)
        else:
            self._on_ended_before_peer(stream)

    def _on_ended_before_peer(self, stream: Stream) -> None:
        """Called when our side of a stream has ended before the other side."""

    def _grant(self, stream: Stream) -> None:
        """Replenish a stream's window by what its reader has consumed, if that is worth a frame."""
        increment = stream.ungranted_bytes - stream.untaken_bytes
        if increment > self._grant_above_bytes and not stream.is_remote_closed and stream.id in self.streams:
            stream.ungranted_bytes -= increment
            self._send_window_update(stream.id, increment)

    def _send_window_update(self, stream_id: int, increment: int) -> None:
        self.outgoing.frames.append(
            frames.frame(frames.WINDOW_UPDATE, 0, stream_id, frames.number(increment))
        )

    # Closing streams.

    def _forget(self, stream_id: int) -> Stream | None:
        stream = self.streams.pop(stream_id, None)
        if stream is not None:
            self._held_bytes -= stream.reader.held_bytes
            self.outgoing.drop(stream)
            if self._due_for_grant:
                self._due_for_grant.pop(stream_id, None)
        return stream

    def _reset_for_violation(self, stream: Stream, code: ErrorCode) -> None:
        """Reset a stream on which the other side has violated the protocol."""
        self._resets += 1
        self.reset(stream, code)
        self._events.append(Reset(stream, code))

    def _reset_by_id(self, stream_id: int, code: ErrorCode) -> None:
        if (stream := self.streams.get(stream_id)) is not None:
            self._reset_for_violation(stream, code)
        else:
            self._resets += 1
            self.outgoing.frames.append(frames.frame(frames.RST_STREAM, 0, stream_id, frames.number(code)))

    def _fail(self, failure: Failure) -> None:
        self.leave(failure.code, failure.text)
        self._events.append(Broken(failure.code, failure.text))


def _check(is_valid: bool, has_wrong_size: bool, text: str) -> None:
    """Raise `Failure` for an invalid frame. `has_wrong_size` only selects the error code."""
    if not is_valid:
        raise Failure(ErrorCode.FRAME_SIZE_ERROR if has_wrong_size else ErrorCode.PROTOCOL_ERROR, text)


def _without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise Failure(ErrorCode.PROTOCOL_ERROR, "more padding than payload")
    return payload[1 : len(payload) - payload[0]]
