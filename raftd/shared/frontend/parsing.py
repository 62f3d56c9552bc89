"""Parses the requests of clients, large ones on a worker thread."""

from collections.abc import Callable, Sequence
from typing import ParamSpec, TypeVar

import trio
from google.protobuf.message import DecodeError, Message

from raftd.shared import errors, limits
from raftd.shared.errors import Status

_Request = TypeVar("_Request", bound=Message)
_Checked = TypeVar("_Checked")
_P = ParamSpec("_P")


async def off_trio_if_large(
    requests: Sequence[bytes], check: Callable[_P, _Checked], *args: _P.args, **kwargs: _P.kwargs
) -> _Checked:
    """Return `check(*args, **kwargs)`. If one of `requests` is large, a worker thread computes it: to check a
    transaction of 32,000 operations takes 0.3 s, in which a leader would send no heartbeat.
    """
    if max(map(len, requests), default=0) <= limits.CHECKED_AT_ONCE_BYTES:
        return check(*args, **kwargs)
    return await trio.to_thread.run_sync(lambda: check(*args, **kwargs))


def parse(request_type: type[_Request], serialized: bytes) -> _Request:
    """Parse a serialized message. Raises Status if the bytes are no such message."""
    request = request_type()
    try:
        request.ParseFromString(serialized)
    except DecodeError as error:
        text = f"malformed {request_type.__name__}: {error}"
        raise Status(errors.INTERNAL, text, errors.NOT_DONE_OUTCOME) from error
    return request
