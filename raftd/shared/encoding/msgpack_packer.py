"""msgpack encoding for plain values, with one packer per thread.

`msgpack.packb` creates a packer per value, which costs 1.7 µs for its buffer against 0.2 µs for the value.
But threads must not share a packer: if `pack` runs Python code, such as a finalizer, another thread may get
its turn, and both would then write into the same buffer.

msgspec encodes faster, but its result takes 50 % more memory. So msgspec is used only for messages, which are
short-lived.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgpack

Pack = Callable[[Any], bytes]

_thread: Final = threading.local()


def pack(value: Any) -> bytes:
    """Serialize None, an int, bytes, a str, or a list or tuple of these."""
    return packer()(value)


def packer() -> Pack:
    """Return the current thread's `pack` function, for packing many values in a row. No other thread may call
    it."""
    thread_pack: Pack | None = _thread.__dict__.get("pack")
    if thread_pack is None:
        thread_pack = _thread.pack = msgpack.Packer().pack
    return thread_pack


unpack: Final[Callable[[bytes], Any]] = partial(msgpack.unpackb, use_list=False)
"""Deserialize a value, returning arrays as tuples instead of msgpack's default lists."""
