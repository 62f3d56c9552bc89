"""Copies the keys of one cluster to another, and then makes each change there too."""

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Never, TypeVar

import trio

from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.requests import compare, delete_request, put_request, range_request, txn_request
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnResponse, WatchResponse

_Value = TypeVar("_Value")
Change = PutRequest | DeleteRangeRequest
"""Of one key."""

_WRAPPING_BYTES = 64
"""What a server may add to a request before it compares its size with the limit."""


class Mirror:
    """Mirrors the keys with `prefix`, which is replaced by `new_prefix`. `run` is its one task.

    Each change is made once and in order at the destination, where several that wait may become one
    transaction. Leases are not mirrored: when one ends, its keys are deleted here too. With `start_revision`
    the keys are not copied first; the changes from that revision on are made.

    `say` gets a line when one of the clusters begins to fail, and one when it works again.
    """

    def __init__(
        self,
        source: Client,
        destination: Client,
        *,
        prefix: bytes = b"",
        new_prefix: bytes = b"",
        start_revision: int = 0,
        limits: MirrorLimits | None = None,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.count = 0
        """The changes that were made, copied keys among them."""
        # Revision 1 is that of an empty store, so all changes since then are all keys.
        self.next_revision = start_revision if start_revision > 1 else 0
        """The first revision of the source that is not mirrored yet; 0 until all keys are copied."""
        self._source = source
        self._destination = destination
        self._prefix = prefix
        self._new_prefix = new_prefix
        self._limits = limits or MirrorLimits()
        self._say = say
        self._watch: Watch | None = None
        self._has_begun = False
        # The destination's revision after the last transaction.
        self._written = 0

    async def run(self) -> Never:
        """Mirror until cancelled, whatever happens to connections and servers.

        Raises `NotDone` if one of the clusters does not answer at the start, `InvalidRequest` if one refuses
        a request as it is, and `Compacted` if the source no longer has the next changes.
        """
        self._written = (await self._destination.get(self._new_prefix or b"\0")).header.revision
        if not self.next_revision:
            await self._copy()
        while True:
            await self._follow(await self._again("source", self._receive))

    async def _copy(self) -> None:
        pages = self._source.get_pages(self._prefix, prefix=True)
        revision = 0
        while page := await self._again("source", lambda: anext(pages, None)):
            revision = revision or page.header.revision
            await self._make([self._put(pair)] for pair in page.kvs)
        self.next_revision = revision + 1

    async def _receive(self) -> Sequence[WatchResponse]:
        """Return the next answers of the watch. If a server has ended it, it begins again."""
        if self._watch is None:
            # Progress moves the watch past revisions without changes here, before the source compacts them.
            self._watch = self._source.watch(
                self._prefix,
                prefix=True,
                start_revision=self.next_revision,
                progress_notify=True,
                timeout=math.inf,
            )
        try:
            return await self._watch.receive_all()
        except KeyValueError:
            self._watch = None
            raise

    async def _follow(self, responses: Sequence[WatchResponse]) -> None:
        events = [event for response in responses for event in response.events]
        await self._make(
            [self._change(event) for event in together]
            for _, together in groupby(events, lambda event: event.kv.mod_revision)
        )
        last = responses[-1]
        seen = last.events[-1].kv.mod_revision if last.events else last.header.revision
        self.next_revision = max(self.next_revision, seen + 1)

    # At the destination

    async def _make(self, revisions: Iterable[Sequence[Change]]) -> None:
        for changes in combined(revisions, self._limits):
            await self._write(changes)
            self.count += len(changes)

    async def _write(self, changes: Sequence[Change]) -> None:
        """Make changes in one transaction, once, also if the answer to it is lost.

        It has the condition that the key is not written since the last one. So of two attempts only one has
        an effect, in whichever order they arrive. An etcd may still execute the first one after the key's
        next deletion; our sessions rule that out.
        """
        puts = [change for change in changes if isinstance(change, PutRequest)]
        watched = [put.key for put in puts[:1]] or [change.key for change in changes]
        for _ in range(self._limits.rivals_max):
            request = txn_request(
                [compare(key, "mod", "<", self._written + 1) for key in watched],
                changes,
                [range_request(put.key) for put in puts[:1]],
            )
            if request.ByteSize() + _WRAPPING_BYTES > REQUEST_BYTES_MAX and puts:
                # It is the only change then, and the request fits without a condition.
                reply = await self._again("destination", partial(self._destination.execute_put, puts[0]))
                self._written = reply.header.revision
                return
            answer = await self._again("destination", partial(self._destination.execute_txn, request))
            self._written = answer.header.revision
            if answer.succeeded or (puts and _has(answer, puts[0])):
                return
        text = f"another program keeps writing {_shown(watched[0])} at the destination"
        raise InvalidRequest(errors.FAILED_PRECONDITION, text)

    def _put(self, pair: KeyValue) -> PutRequest:
        return put_request(self._renamed(pair.key), pair.value)

    def _change(self, event: Event) -> Change:
        if event.type == Event.DELETE:
            return delete_request(self._renamed(event.kv.key))
        return self._put(event.kv)

    def _renamed(self, key: bytes) -> bytes:
        renamed = self._new_prefix + key[len(self._prefix) :]
        if not renamed:
            text = f"the key {_shown(key)} is the prefix itself, and would have no name at the destination"
            raise InvalidRequest(errors.INVALID_ARGUMENT, text)
        return renamed

    # Failures

    async def _again(self, whose: str, operate: Callable[[], Awaitable[_Value]]) -> _Value:
        """Do something until it succeeds or is refused. At the start it has to succeed at once."""
        pause_s = self._limits.pause_min_s
        failed = False
        while True:
            try:
                value = await operate()
            except InvalidRequest:
                raise
            except KeyValueError as error:
                if not self._has_begun:
                    raise
                if not failed:
                    self._say(f"the {whose} fails, trying again: {error.text}")
                failed = True
                await trio.sleep(pause_s)
                pause_s = min(pause_s * 2, self._limits.pause_max_s)
            else:
                if failed:
                    self._say(f"the {whose} works again")
                self._has_begun = True
                return value


def combined(revisions: Iterable[Sequence[Change]], limits: MirrorLimits) -> Iterator[list[Change]]:
    """Return transactions that make the changes of successive revisions.

    A revision stays whole if the limits allow it. No key is changed twice in a transaction, so readers of the
    destination can see each version.
    """
    batch: list[Change] = []
    keys: set[bytes] = set()
    size = 0
    for changes in revisions:
        fits = (
            len(batch) + len(changes) <= limits.operations_max
            and size + sum(map(_size, changes)) <= limits.bytes_max
            and keys.isdisjoint(change.key for change in changes)
        )
        for change in changes:
            is_full = len(batch) >= limits.operations_max or size + _size(change) > limits.bytes_max
            if batch and (is_full or not fits):
                yield batch
                batch, keys, size, fits = [], set(), 0, True
            batch.append(change)
            keys.add(change.key)
            size += _size(change)
    if batch:
        yield batch


def _size(change: Change) -> int:
    """The bytes of a change and of its condition."""
    return change.ByteSize() + len(change.key)


def _has(answer: TxnResponse, put: PutRequest) -> bool:
    """True if the key has the value already, because an attempt whose answer was lost had its effect."""
    return any(pair.value == put.value for pair in answer.responses[0].response_range.kvs)


def _shown(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")
