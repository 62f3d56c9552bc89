"""A fixed-rate writer that records the outcome of every write, for the failover benchmark.

It keeps sending on schedule whatever happens, so it sees an outage as independent clients would.
"""

import time
from collections import Counter
from dataclasses import dataclass, field

import trio

from bench.config import (
    FAILOVER_KEYS,
    FAILOVER_OUTSTANDING_MAX,
    FAILOVER_SUCCESSES,
    FAILOVER_VALUE_BYTES,
)
from bench.generator.connections import OperationFailed, Writer


@dataclass(slots=True)
class Write:
    """One write. Times are seconds since the epoch, comparable with the daemons' logs. `revision` is set once
    it is acknowledged, and `error` if it fails; neither is set while it is in flight."""

    key: bytes
    value: bytes
    due: float
    ended: float = 0.0
    revision: int | None = None
    error: str | None = None
    not_done: bool = False

    @property
    def acknowledged(self) -> bool:
        return self.revision is not None


@dataclass(slots=True)
class Probe:
    """Writes `rate` times per second to keys under `prefix`, which no other client may write."""

    connection: Writer
    rate: float
    prefix: bytes
    writes: list[Write] = field(default_factory=list)
    unsent: int = 0
    _outstanding: int = 0
    _stopped: bool = False
    _acknowledged: trio.Event = field(default_factory=trio.Event)

    async def run(self) -> None:
        """Write until `stop` is called, then wait for the writes in flight."""
        clock = trio.current_time()
        # Read the wall clock only once, so that a clock jump cannot distort the intervals between writes.
        epoch = time.time() - clock
        number = 0
        async with trio.open_nursery() as nursery:
            while not self._stopped:
                due = clock + number / self.rate
                await trio.sleep_until(due)
                if self._outstanding >= FAILOVER_OUTSTANDING_MAX:
                    self.unsent += 1
                else:
                    key = self.prefix + b"%d" % (number % FAILOVER_KEYS)
                    write = Write(key, _value(number), due + epoch)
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
        """Wait until several writes that were due after `moment` have been acknowledged."""
        while sum(write.acknowledged and write.due > moment for write in self.writes) < FAILOVER_SUCCESSES:
            await self._acknowledged.wait()

    def errors_since(self, moment: float) -> Counter[str]:
        """Count the failures since `moment`, by text."""
        return Counter(
            write.error for write in self.writes if write.error is not None and write.ended >= moment
        )


def _value(number: int) -> bytes:
    """Return a value that is unique to this write, so that it can be identified in a key's history."""
    return (b"%d " % number).ljust(FAILOVER_VALUE_BYTES, b".")
