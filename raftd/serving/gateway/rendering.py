"""Renders serialized replies as JSON: large ones in slices, between which the event loop runs."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import trio
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftd.serving.gateway.encoding import render
from raftd.shared.encoding.protobuf_wire import Span, spans_of
from raftd.shared.http2.chunks import Serialized, joined
from raftd.shared.limits import KIB, MIB

SLICE_BYTES: Final = 32 * KIB
"""How much of a serialized reply is rendered in one step. With the smallest keys, a slice takes about 10
ms."""
JOINED_INLINE_BYTES: Final = 4 * MIB
PIECE_BYTES: Final = 256 * KIB
"""The size of the chunks in which the result is kept and sent."""


class Renderer:
    """Renders the replies of one gateway. Large replies take turns, so the event loop runs after every slice,
    however many replies are being rendered."""

    def __init__(self) -> None:
        self._turn = trio.StrictFIFOLock()

    async def result_line(self, reply: Serialized, kind: type[Message]) -> Serialized:
        """Return a reply's JSON as a line of a stream."""
        if len(reply) <= SLICE_BYTES:
            return f'{{"result":{render(kind.FromString(bytes(reply)))}}}\n'.encode()
        pieces = [b'{"result":']

        async def keep(piece: bytes) -> None:
            pieces.append(piece)

        await self.render(await contiguous(reply), kind, keep)
        return joined([*pieces, b"}\n"])

    async def render(
        self, data: bytes, kind: type[Message], take: Callable[[bytes], Awaitable[None]]
    ) -> None:
        """Pass a reply's JSON to `take`, piece by piece."""
        piece, slices = bytearray(), json_slices(data, 0, len(data), kind)
        while True:
            async with self._turn:
                await trio.lowlevel.cancel_shielded_checkpoint()  # so that other replies queue up meanwhile
                text = next(slices, None)
            if text is None:
                break
            if len(piece) >= PIECE_BYTES:
                await take(bytes(piece))
                piece.clear()
            piece += text.encode()
        await take(bytes(piece))


async def contiguous(reply: Serialized) -> bytes:
    """Join a reply's chunks without blocking the event loop."""
    if isinstance(reply, bytes) or len(reply) <= JOINED_INLINE_BYTES:
        return bytes(reply)
    return await trio.to_thread.run_sync(bytes, reply)


def json_slices(data: bytes, start: int, end: int, kind: type[Message]) -> Iterator[str]:
    """Yield the text that `render` gives for the message in `data[start:end]`, after little work each."""
    by_number: defaultdict[int, list[Span]] = defaultdict(list)
    for count, span in enumerate(spans_of(data, start, end, SLICE_BYTES), 1):
        by_number[span.number].append(span)
        if count % 8 == 0:
            yield ""  # no text yet, but the caller can let the event loop run
    separator = "{"
    descriptor: Any = kind.DESCRIPTOR
    for number, spans in sorted(by_number.items()):
        if (field := descriptor.fields_by_number.get(number)) is None:
            continue
        name = f'"{field.name}":'
        if hasattr(getattr(kind(), field.name), "append"):  # repeated, and not a map
            for position, span in enumerate(spans):
                opening = "," if position else f"{separator}{name}["
                if _is_large_message(span, field):
                    yield opening
                    yield from json_slices(
                        data, span.value_start, span.end, GetMessageClass(field.message_type)
                    )
                else:
                    # The slice strips `"name":[` and `]`, which leaves only the elements.
                    yield opening + _render_spans(data, [span], kind)[len(name) + 1 : -1]
            yield "]"
        elif len(spans) == 1 and _is_large_message(spans[0], field):
            yield separator + name
            yield from json_slices(
                data, spans[0].value_start, spans[0].end, GetMessageClass(field.message_type)
            )
        elif member := _render_spans(data, spans, kind):
            yield separator + member
        else:
            continue  # it has its default value
        separator = ","
    yield "}" if separator == "," else "{}"


def _is_large_message(span: Span, field: Any) -> bool:
    is_message = field.message_type is not None and not field.message_type.GetOptions().map_entry
    return is_message and span.end - span.start > SLICE_BYTES


def _render_spans(data: bytes, spans: list[Span], kind: type[Message]) -> str:
    """Return the name and the value of the one field that the spans hold, without the braces around them."""
    return render(kind.FromString(b"".join([data[span.start : span.end] for span in spans])))[1:-1]
