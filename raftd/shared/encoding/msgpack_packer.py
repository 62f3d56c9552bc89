"""msgpack for plain values, with one packer for each thread.

A new packer for each value, as `msgpack.packb` makes it, costs 1.7 µs for its buffer, and the value 0.2 µs.
But threads must not share one: a garbage collection inside `pack` may run code that lets another thread in
(Python 3.11 collects wherever an object is allocated), and then both write into one buffer.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgpack

Pack = Callable[[Any], bytes]


class _Packers(threading.local):
    def __init__(self) -> None:
        self.pack: Pack = msgpack.Packer().pack


_packers: Final = _Packers()


def pack(value: Any) -> bytes:
    """Serialize None, an int, bytes, a str, or a list or tuple of such."""
    return _packers.pack(value)


def packer() -> Pack:
    """Return the current thread's own `pack`, for many values in a row. No other thread may call it."""
    return _packers.pack


unpack: Final[Callable[[bytes], Any]] = partial(msgpack.unpackb, use_list=False)
"""Return tuples where `pack` was given tuples; msgpack would make lists."""
