"""A populated database as a stock client sees it: timed unary etcd v3 calls to one address."""

import random
from dataclasses import dataclass
from typing import Any, Final

import trio
from google.protobuf.descriptor import MethodDescriptor

from bench.config import RANGES_TIMEOUT_S
from bench.generator.keys import KEY_PREFIX, key_at
from clientctl.requests import prefix_end, put_request, txn_request
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.pb.rpc_pb2 import TxnRequest
from raftd.shared.transport.client.channel import Channel

END: Final = prefix_end(KEY_PREFIX)
"""The end of the database's key range."""

_VALUES_BYTES: Final = 100_003


class WrongAnswer(Exception):
    """A server's response does not match the database's contents. The text is a one-line message."""


class Database:
    """A database of `keys` keys with values of `value_size` bytes, reached through `channel`. Each call times
    out after `timeout_s`."""

    def __init__(
        self, channel: Channel, keys: int, value_size: int, timeout_s: float = RANGES_TIMEOUT_S
    ) -> None:
        self.channel = channel
        self.keys = keys
        self.timeout_s = timeout_s
        self.first_revision = 1
        """All keys were written at this revision or later."""
        self._value_size = value_size
        self._values = random.Random(1).randbytes(_VALUES_BYTES + value_size)

    def puts(self, indexes: range) -> TxnRequest:
        """Return a transaction that writes these keys, with distinct, incompressible values."""
        size, values = self._value_size, self._values
        starts = ((index, index * 101 % _VALUES_BYTES) for index in indexes)
        return txn_request(
            [], [put_request(key_at(index), values[start : start + size]) for index, start in starts]
        )

    async def call(self, method: MethodDescriptor, request: Any) -> Any:
        """Call a method. Raises Status."""
        return await self.channel.unary(method, request, timeout=self.timeout_s)

    async def timed(self, method: MethodDescriptor, request: Any) -> Answer:
        """Call a method, and measure the time until the whole reply has arrived, excluding parsing. Raises
        Status."""
        encoded = request.SerializeToString()
        begin = trio.current_time()
        reply = await self.channel.unary(method, encoded, timeout=self.timeout_s, raw=True)
        return Answer(trio.current_time() - begin, reply)


@dataclass(frozen=True, slots=True)
class Answer:
    """A serialized reply and its latency."""

    seconds: float
    reply: bytes


def refusal(status: Status) -> str:
    """Format a server's error as one line for the user."""
    name = CODE_NAMES[status.code] if 0 <= status.code < len(CODE_NAMES) else f"code {status.code}"
    return " ".join(f"{name}: {status.text}".split())
