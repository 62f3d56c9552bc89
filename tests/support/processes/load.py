"""Writers that remember what was acknowledged to them, and the check that all of it is there.

Every other write is a transaction that puts a key if it is absent, as locks and Kubernetes have it.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import count

import trio

from clientctl.client import Client
from clientctl.connection.link import Dial
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.requests import compare, put_request, range_request
from clientctl.tls import Tls
from tests.support.waiting import BOUND_S

WRITERS = 8
PUTS_AT_ONCE = 4
"""Puts that each writer has in flight."""


class Load:
    """Each writer is a client of its own and puts every key once, so that a key's version must be 1, and no
    transaction may find its key: more would be a command that was executed twice (hazard 87).

    `pause_s` between puts leaves CPU time to a test that runs for minutes beside the load.
    """

    def __init__(self, address: str, prefix: str, dial: Dial | None = None, *, pause_s: float = 0) -> None:
        self.address = address
        self._dial = dial
        self._pause_s = pause_s
        self.prefix = prefix
        self.acknowledged: dict[bytes, bytes] = {}
        self.per_writer = [0] * WRITERS
        self.unknown: set[bytes] = set()
        self.refused = 0
        self._progress = trio.Event()

    async def until_acknowledged(self, per_writer: int) -> None:
        """Wait until every writer has had that many acknowledgements."""
        with trio.fail_after(BOUND_S):
            while min(self.per_writer) < per_writer:
                await self._progress.wait()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            for writer in range(WRITERS):
                nursery.start_soon(self._write, writer)
            yield
            nursery.cancel_scope.cancel()

    async def _write(self, writer: int) -> None:
        async with (
            Client([self.address], timeout=BOUND_S, dial=self._dial) as client,
            trio.open_nursery() as nursery,
        ):
            numbers = count(1)
            for _ in range(PUTS_AT_ONCE):
                nursery.start_soon(self._put, client, writer, numbers)

    async def _put(self, client: Client, writer: int, numbers: Iterator[int]) -> None:
        for number in numbers:
            await trio.sleep(self._pause_s)
            key = f"{self.prefix}/{writer}/{number}".encode()
            value = b"value of " + key
            # What is in flight when the load ends may have been done or not.
            self.unknown.add(key)
            try:
                if number % 2:
                    await client.put(key, value)
                else:
                    absent = compare(key, "version", "=", 0)
                    reply = await client.txn([absent], [put_request(key, value)], [range_request(key)])
                    assert reply.succeeded, f"{key!r} was there already"
            except OutcomeUnknown:
                continue
            except NotDone:
                self.refused += 1
                self.unknown.discard(key)
                continue
            self.unknown.discard(key)
            self.acknowledged[key] = value
            self.per_writer[writer] += 1
            self._progress.set()
            self._progress = trio.Event()

    async def check(self, address: str, *, serializable: bool = False, tls: Tls | None = None) -> None:
        """Every acknowledged put is there, once, and nothing is that was not written."""
        async with Client([address], timeout=BOUND_S, tls=tls) as client:
            reply = await client.get(
                self.prefix.encode() + b"/",
                prefix=True,
                consistency="serializable" if serializable else "linearizable",
            )
        there = {pair.key: pair for pair in reply.kvs}
        kept = self.acknowledged
        lost = [key for key in kept if key not in there or there[key].value != kept[key]]
        assert not lost, f"{len(lost)} of {len(kept)} acknowledged puts are not there: {lost[:5]}"
        twice = [key for key, pair in there.items() if pair.version != 1]
        assert not twice, f"executed more than once: {twice[:5]}"
        strange = there.keys() - kept.keys() - self.unknown
        assert not strange, f"there, though refused or never sent: {sorted(strange)[:5]}"
