"""Parses client requests, using a worker thread for large ones."""

from collections.abc import Callable, Sequence
from typing import Final

import trio
from google.protobuf.message import DecodeError, Message

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome

CHECKED_INLINE_BYTES_MAX: Final = 8 * 1024


def is_slow_to_check(request: bytes) -> bool:
    """True if a request may have hundreds of operations, at 10 µs each. Validating a transaction of 32,000
    on the event loop would stall a leader's heartbeats."""
    return len(request) > CHECKED_INLINE_BYTES_MAX


async def off_trio_if_large[**P, Checked](
    requests: Sequence[bytes], check: Callable[P, Checked], *args: P.args, **kwargs: P.kwargs
) -> Checked:
    """Return `check(*args, **kwargs)`, computed on a worker thread if any of `requests` is large."""
    if not any(map(is_slow_to_check, requests)):
        return check(*args, **kwargs)
    return await trio.to_thread.run_sync(lambda: check(*args, **kwargs))


def parse[Request: Message](request_type: type[Request], serialized: bytes) -> Request:
    """Parse a serialized message. Raises Status if it is malformed."""
    request = request_type()
    try:
        request.ParseFromString(serialized)
    except DecodeError as error:
        text = f"malformed {request_type.__name__}: {error}"
        raise Status(errors.INTERNAL, text, Outcome.NOT_DONE) from error
    return request
