"""A fixed-rate writer that records the outcome of every write, for the failover benchmark.

It keeps sending on schedule whatever happens, so it sees an outage as independent clients would.
"""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile

import trio

from bench.config import (
    FAILOVER_KEYS,
    FAILOVER_OUTSTANDING_MAX,
    FAILOVER_SUCCESSES,
    FAILOVER_VALUE_BYTES,
)
from bench.generator.operations import OperationFailed, Writer
from bench.generator.recorder import WRITE, Recorder
from raftd.shared.reasons import NOT_SENT_REASONS


class RoundRobin:
    """Sends writes to all endpoints in turn, as etcd's client for Go does. Like that client, it skips an
    endpoint to which it cannot connect, and never repeats a write that it has sent."""

    def __init__(self, connections: Sequence[Writer]) -> None:
        self._connections = connections
        self._turn = 0

    async def put(self, key: bytes, value: bytes) -> int:
        self._turn = turn = (self._turn + 1) % len(self._connections)
        *others, last = (*self._connections[turn:], *self._connections[:turn])
        for connection in others:
            try:
                return await connection.put(key, value)
            except OperationFailed as failure:
                if failure.reason not in NOT_SENT_REASONS:
                    raise
        return await last.put(key, value)


@dataclass(slots=True)
class Write:
    """One write. Times are seconds since the epoch, comparable with the daemons' logs. `revision` is set once
    it is acknowledged, and `error` if it fails; neither is set while it is in flight."""

    key: bytes
    value: bytes
    sent: float
    ended: float = 0.0
    revision: int | None = None
    error: str | None = None
    not_done: bool = False

    @property
    def acknowledged(self) -> bool:
        return self.revision is not None


@dataclass(slots=True)
class Probe:
    """Writes `rate` times per second to keys under `prefix`, which no other client may write. It takes
    `keys` keys in turn, or with None a new one for each write."""

    connection: Writer
    rate: float
    prefix: bytes
    keys: int | None = FAILOVER_KEYS
    writes: list[Write] = field(default_factory=list)
    unsent: list[float] = field(default_factory=list)
    """The due times of the writes that were skipped, because too many were in flight."""
    _outstanding: int = 0
    _stopped: bool = False
    _acknowledged: trio.Event = field(default_factory=trio.Event)

    async def run(self) -> None:
        """Write until `stop` is called, then wait for the writes in flight."""
        started_at = trio.current_time()
        # Read the wall clock only once, so that a clock jump cannot distort the intervals between writes.
        epoch = time.time() - started_at
        number = 0
        async with trio.open_nursery() as nursery:
            while not self._stopped:
                due = started_at + number / self.rate
                await trio.sleep_until(due)
                if self._outstanding >= FAILOVER_OUTSTANDING_MAX:
                    self.unsent.append(due + epoch)
                else:
                    key = self.prefix + b"%d" % (number if self.keys is None else number % self.keys)
                    write = Write(key, _value(number), trio.current_time() + epoch)
                    self.writes.append(write)
                    nursery.start_soon(self._write, write, epoch)
                number += 1

    def stop(self) -> None:
        self._stopped = True

    async def _write(self, write: Write, epoch: float) -> None:
        self._outstanding += 1
        try:
            revision = await self.connection.put(write.key, write.value)
        except OperationFailed as failure:
            write.error, write.not_done = failure.text, failure.not_done
        else:
            write.revision = revision
        finally:
            self._outstanding -= 1
        write.ended = trio.current_time() + epoch
        if write.acknowledged:
            self._acknowledged.set()
            self._acknowledged = trio.Event()

    async def until_served_since(self, moment: float) -> None:
        """Wait until several writes that were sent after `moment` have been acknowledged."""
        while True:
            recent = takewhile(lambda write: write.sent > moment, reversed(self.writes))
            if sum(write.acknowledged for write in recent) >= FAILOVER_SUCCESSES:
                return
            await self._acknowledged.wait()

    def latencies_ns(self) -> list[int]:
        """Return the latency of every write, acknowledged or not, by the rule of `Recorder`."""
        recorder = Recorder(0.0, open_loop=False)
        outcomes = [(write.ended, write.sent, write.acknowledged) for write in self.writes]
        outcomes += [(due, due, False) for due in self.unsent]
        ended = 0.0
        for ended, sent, is_acknowledged in sorted(outcomes):
            if is_acknowledged:
                recorder.done(WRITE, sent, sent, ended)
            else:
                recorder.failed(WRITE, sent, sent, ended, "")
        recorder.close(ended, ended)
        return list(recorder.recording.response)

    def errors_since(self, moment: float) -> Counter[str]:
        """Count the failures since `moment`, by text."""
        return Counter(
            write.error for write in self.writes if write.error is not None and write.ended >= moment
        )


def _value(number: int) -> bytes:
    """Return a value that is unique to this write, so that it can be identified in a key's history."""
    return (b"%d " % number).ljust(FAILOVER_VALUE_BYTES, b".")
