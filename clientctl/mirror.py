"""Copies the keys of one cluster to another, and then replicates every change. It takes two Trio clients."""

import math
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Never

import trio

from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.connection.pagination import Pages
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.history import PairReader
from clientctl.recipes.concurrent_calls import nursery_of_calls
from clientctl.recipes.lease_copies import Change, LeaseCopies
from clientctl.requests import compare, delete_request, put_request, range_request, txn_request
from clientctl.watch import Watch
from raftd.shared import errors
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import PutRequest, RangeResponse, TxnResponse, WatchResponse

__all__ = ["Mirror"]


_REQUEST_OVERHEAD_BYTES = 64
"""The overhead that a server may add to a request before checking it against the size limit."""
_PROBE_TTL_S = 600
"""The TTL of a lease that shows whether two clients reach one cluster. It is revoked at once."""


class OwnSource(InvalidRequest):
    """The mirror would replicate its own writes."""


class OtherKeys(InvalidRequest):
    """The destination has keys that the source lacks."""


class Mirror:
    """Mirrors the keys under `prefix`, replacing it with `new_prefix` if that is given. Start it with `run`.

    Each change is applied at the destination once and in order; queued changes may be batched into one
    transaction. With `start_revision`, changes are replayed from that revision, and only the keys with a
    lease are copied first. Without it, the mirror cannot know whether a key that only the destination has was
    deleted at the source, so it refuses to start unless `keep_other_keys` is set.

    The copy of a key with a lease gets a lease of the same TTL, which the mirror renews while the original
    lasts and the source answers. If it expires, the key is copied again. With `leases` False, copies are
    permanent instead.

    `limits` is for tuning, and not part of the public API. `say` is called with a message when a cluster
    starts failing, when it recovers, and when copies have expired.
    """

    def __init__(
        self,
        source: Client,
        destination: Client,
        *,
        prefix: bytes = b"",
        new_prefix: bytes | None = None,
        start_revision: int = 0,
        keep_other_keys: bool = False,
        leases: bool = True,
        limits: MirrorLimits | None = None,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.count = 0
        """The number of changes applied, including the keys of the initial copy."""
        # Revision 1 is the empty store, so starting there is the same as copying all keys.
        self.next_revision = start_revision if start_revision > 1 else 0
        """The first revision of the source that is not mirrored yet; 0 until all keys are copied."""
        self._source = source
        self._destination = destination
        self._prefix = prefix
        self._new_prefix = prefix if new_prefix is None else new_prefix
        self._limits = limits or MirrorLimits()
        self._say = say
        self._keeps_other_keys = keep_other_keys
        self._copies_leases = leases
        self._leases: LeaseCopies | None = None
        self._applying = trio.Lock()
        """Held from reading the source until the destination and `next_revision` reflect it."""
        self._watch: Watch | None = None
        self._cluster_id = 0
        """The source's lineage, which `next_revision` refers to; 0 until it is known."""
        self._has_started = False
        self._failing: set[str] = set()
        # The destination's revision after the last transaction.
        self._written_revision = 0

    def __repr__(self) -> str:
        return f"<Mirror from {self._source!r} to {self._destination!r}, {self.count} changes applied>"

    async def run(self) -> Never:
        """Mirror until cancelled, retrying through connection and server failures.

        Raises `NotDone` if a cluster does not answer at startup, and `Compacted` if the source no longer has
        the next changes, or has lost mirrored ones. Raises `InvalidRequest` if a cluster rejects a request,
        if the destination has other keys, or if it is the source and the prefixes overlap.
        """
        header = (await self._destination.get(self._new_prefix or b"\0", count_only=True)).header
        self._written_revision = header.revision
        await self._refuse_loop(header.cluster_id)
        async with nursery_of_calls() as nursery:
            if self._copies_leases:
                self._leases = LeaseCopies(
                    self._source, self._destination, self._retry, self._limits, nursery
                )
                nursery.start_soon(self._leases.check_source, self._prefix or b"\0")
                nursery.start_soon(self._replace_expired, self._leases)
            async with self._applying:
                if not self.next_revision:
                    await self._copy()
                elif self._leases:  # an earlier mirror's leases are no longer renewed
                    await self._copy_again(lambda lease: True)
            while True:
                responses = await self._retry("source", self._receive)
                async with self._applying:
                    await self._follow(responses)

    async def _refuse_loop(self, destination_id: int) -> None:
        if not (self._new_prefix.startswith(self._prefix) or self._prefix.startswith(self._new_prefix)):
            return
        if (
            await self._source.get(self._prefix or b"\0", count_only=True)
        ).header.cluster_id != destination_id:
            return
        # Two clusters of etcd have the same id if they were started with the same flags.
        probe = await self._destination.lease_grant(_PROBE_TTL_S, lease_id=1 + secrets.randbits(62))
        is_shared = await self._source.lease_time_to_live(probe.ID)
        with suppress(KeyValueError):  # it expires by itself
            await self._destination.lease_revoke(probe.ID)
        if is_shared:
            raise OwnSource(errors.FAILED_PRECONDITION, "the destination is the source itself")

    async def _refuse_other_keys(self, revision: int) -> None:
        """Raise `OtherKeys` if the destination has keys that the source lacks at `revision`."""
        theirs = PairReader(self._destination.get_pages(self._new_prefix, prefix=True, keys_only=True))
        ours = PairReader(
            self._source.get_pages(self._prefix, prefix=True, revision=revision, keys_only=True)
        )
        original: bytes | None = b""
        count, first = 0, b""
        while (pair := await self._retry("destination", theirs.next)) is not None:
            wanted = self._prefix + pair.key[len(self._new_prefix) :]
            while original is not None and original < wanted:
                found = await self._retry("source", ours.next)
                original = None if found is None else found.key
            if not wanted or original != wanted:
                count, first = count + 1, first or pair.key
        if count:
            keys = (
                f"{count:,} keys that the source lacks, such as"
                if count > 1
                else "a key that the source lacks:"
            )
            raise OtherKeys(errors.FAILED_PRECONDITION, f"the destination has {keys} {_printable(first)}")

    async def _replace_expired(self, leases: LeaseCopies) -> None:
        while True:
            expired = await leases.expired()
            self._say(
                f"copying the keys of {len(expired):,} leases again: their copies were not renewed in time"
            )
            async with self._applying:
                await self._copy_again(expired.__contains__)

    async def _copy_again(self, is_wanted: Callable[[int], bool]) -> None:
        """Copy the keys that have a wanted lease, unless the watch is yet to bring their last change."""
        pages = self._source.get_pages(self._prefix, prefix=True)
        while (page := await self._next_page(pages)) is not None:
            mirrored = (pair for pair in page.kvs if pair.mod_revision < self.next_revision)
            await self._apply([self._put(pair)] for pair in mirrored if pair.lease and is_wanted(pair.lease))

    async def _copy(self) -> None:
        pages = self._source.get_pages(self._prefix, prefix=True)
        revision = 0
        while (page := await self._next_page(pages)) is not None:
            if not (revision or self._keeps_other_keys):
                await self._refuse_other_keys(page.header.revision)
            revision, self._cluster_id = revision or page.header.revision, page.header.cluster_id
            await self._apply([self._put(pair)] for pair in page.kvs)
        self.next_revision = revision + 1

    async def _next_page(self, pages: Pages) -> RangeResponse | None:
        return await self._retry("source", lambda: anext(pages, None))

    async def _receive(self) -> Sequence[WatchResponse]:
        """Return the next watch responses, recreating the watch if it has failed."""
        if self._watch is None:
            # Progress notifications advance an idle watch, so that compactions of the source do not overtake
            # it.
            self._watch = self._source.watch(
                self._prefix,
                prefix=True,
                start_revision=self.next_revision,
                progress_notify=True,
                timeout=math.inf,
            )
            self._watch.position.cluster_id = self._cluster_id
        try:
            return await self._watch.receive_all()
        except KeyValueError:
            self._watch = None
            raise

    async def _follow(self, responses: Sequence[WatchResponse]) -> None:
        events = [event for response in responses for event in response.events]
        await self._apply(
            [self._change(event) for event in same_revision]
            for _, same_revision in groupby(events, lambda event: event.kv.mod_revision)
        )
        last = responses[-1]
        seen = last.events[-1].kv.mod_revision if last.events else last.header.revision
        self.next_revision, self._cluster_id = max(self.next_revision, seen + 1), last.header.cluster_id

    # At the destination

    async def _apply(self, revisions: Iterable[Sequence[Change]]) -> None:
        for changes in combined(revisions, self._limits):
            if self._leases:
                await self._leases.write(changes, self._write)
            else:
                await self._write(changes)
            self.count += len(changes)

    async def _write(self, changes: Sequence[Change]) -> None:
        """Apply changes in one transaction, exactly once even if its response is lost.

        The transaction requires that its key was not written since the previous transaction, so only one of
        two attempts takes effect, whichever arrives first. etcd may still execute a delayed attempt after the
        key is next deleted; raftd's sessions rule that out.
        """
        puts = [change for change in changes if isinstance(change, PutRequest)]
        watched = [put.key for put in puts[:1]] or [change.key for change in changes]
        for _ in range(self._limits.rivals_max):
            request = txn_request(
                [compare(key, "mod", "<", self._written_revision + 1) for key in watched],
                changes,
                [range_request(put.key) for put in puts[:1]],
            )
            if request.ByteSize() + _REQUEST_OVERHEAD_BYTES > REQUEST_BYTES_MAX and puts:
                # A put this large is alone in its batch, and fits only without the condition.
                reply = await self._retry("destination", partial(self._destination.execute_put, puts[0]))
                self._written_revision = reply.header.revision
                return
            answer = await self._retry("destination", partial(self._destination.execute_txn, request))
            self._written_revision = answer.header.revision
            if answer.succeeded or (puts and _has_value(answer, puts[0])):
                return
        text = f"another program keeps writing {_printable(watched[0])} at the destination"
        raise InvalidRequest(errors.FAILED_PRECONDITION, text)

    def _put(self, pair: KeyValue) -> PutRequest:
        return put_request(self._renamed(pair.key), pair.value, lease=pair.lease if self._leases else 0)

    def _change(self, event: Event) -> Change:
        if event.type == Event.DELETE:
            return delete_request(self._renamed(event.kv.key))
        return self._put(event.kv)

    def _renamed(self, key: bytes) -> bytes:
        renamed = self._new_prefix + key[len(self._prefix) :]
        if not renamed:
            text = (
                f"the key {_printable(key)} is the prefix itself, and would have no name at the destination"
            )
            raise InvalidRequest(errors.INVALID_ARGUMENT, text)
        return renamed

    # Failures

    async def _retry[Value](self, side: str, operate: Callable[[], Awaitable[Value]]) -> Value:
        """Retry an operation until it succeeds or is rejected. The mirror's first operation is not
        retried."""
        pause_s = self._limits.pause_min_s
        while True:
            try:
                value = await operate()
            except InvalidRequest:
                raise
            except KeyValueError as error:
                if not self._has_started:
                    raise
                if side not in self._failing:
                    self._say(f"the {side} fails, trying again: {error.text}")
                self._failing.add(side)
                await trio.sleep(pause_s)
                pause_s = min(pause_s * 2, self._limits.pause_max_s)
            else:
                if side in self._failing:
                    self._failing.remove(side)
                    self._say(f"the {side} works again")
                self._has_started = True
                return value


def combined(revisions: Iterable[Sequence[Change]], limits: MirrorLimits) -> Iterator[list[Change]]:
    """Group the changes of successive revisions into transactions.

    A revision is not split unless it exceeds the limits. No transaction changes a key twice, so readers of
    the destination can see every version.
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
    """The size of a change plus its condition."""
    return change.ByteSize() + len(change.key)


def _has_value(answer: TxnResponse, put: PutRequest) -> bool:
    """True if the key already has the value, because an attempt whose response was lost took effect."""
    pairs = answer.responses[0].response_range.kvs
    return any((pair.value, pair.lease) == (put.value, put.lease) for pair in pairs)


def _printable(key: bytes) -> str:
    return key.decode("utf-8", "backslashreplace")
