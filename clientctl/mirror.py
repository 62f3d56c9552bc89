"""Copies the keys of one cluster to another, and then replicates every change. It takes two Trio clients."""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from typing import Never

import trio

from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.connection.pagination import Pages
from clientctl.errors import KeyValueError
from clientctl.recipes.concurrent_calls import nursery_of_calls
from clientctl.recipes.mirror.checks import refuse_other_keys, refuse_own_source
from clientctl.recipes.mirror.lease_copies import LeaseCopies
from clientctl.recipes.mirror.prefixes import Prefixes
from clientctl.recipes.mirror.side import Side
from clientctl.recipes.mirror.writer import Change, Writer, combined
from clientctl.requests import delete_request, put_request
from clientctl.watch import Watch
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import PutRequest, RangeResponse, WatchResponse

__all__ = ["Mirror"]


class Mirror:
    """Mirrors the keys under `prefix`, replacing it with `new_prefix` if that is given. Start it with `run`.

    Each change is applied at the destination once and in order; queued changes may be batched into one
    transaction. With `start_revision`, changes are replayed from that revision, and only the keys with a
    lease are copied first. Without it, the mirror cannot know whether a key that only the destination has was
    deleted at the source, so it refuses to start unless `keep_other_keys` is set.

    The copy of a key with a lease gets a lease of the same TTL, which the mirror renews as long as the
    original exists and the source is reachable. If it expires, the key is copied again. With `leases` False,
    copies are permanent instead.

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
        self._limits = limits or MirrorLimits()
        self._source = Side("source", source, self._limits, say)
        self._destination = Side("destination", destination, self._limits, say)
        self._prefixes = Prefixes(prefix, prefix if new_prefix is None else new_prefix)
        self._keeps_other_keys = keep_other_keys
        self._copies_leases = leases
        self._say = say

        self._writer = Writer(self._destination, self._limits)
        self._leases: LeaseCopies | None = None
        self._watch: Watch | None = None
        self._cluster_id = 0
        """The source's lineage, which `next_revision` refers to; 0 until it is known."""
        self._apply_lock = trio.Lock()
        """Keeps the copying of expired keys from overlapping with the applying of changes."""

    def __repr__(self) -> str:
        source, destination = self._source.client, self._destination.client
        return f"<Mirror from {source!r} to {destination!r}, {self.count} changes applied>"

    async def run(self) -> Never:
        """Mirror until cancelled, retrying through connection and server failures.

        Raises `NotDone` if a cluster does not answer at startup, and `Compacted` if the source no longer has
        the next changes, or has lost changes that were already mirrored. Raises `InvalidRequest` if a cluster
        rejects a request, if the destination has keys that the source does not, or if it is the source and
        the prefixes overlap.
        """
        source, destination, prefixes = self._source, self._destination, self._prefixes
        reply = await destination.retry(
            partial(destination.client.get, prefixes.destination or b"\0", count_only=True)
        )
        self._writer.revision = reply.header.revision
        await refuse_own_source(source.client, destination.client, prefixes, reply.header.cluster_id)
        async with nursery_of_calls() as nursery:
            if self._copies_leases:
                self._leases = LeaseCopies(source, destination, self._limits, nursery)
                nursery.start_soon(self._leases.check_source, prefixes.source or b"\0")
                nursery.start_soon(self._replace_expired, self._leases)
            async with self._apply_lock:
                if not self.next_revision:
                    await self._copy_all_keys()
                elif self._leases:
                    # Copy the leased keys again, because nobody renews the leases that an earlier mirror has
                    # granted for them.
                    await self._copy_leased_keys(lambda lease: True)
            while True:
                responses = await source.retry(self._receive)
                async with self._apply_lock:
                    await self._apply_events(responses)

    # Copying keys

    async def _copy_all_keys(self) -> None:
        pages = self._source.client.get_pages(self._prefixes.source, prefix=True)
        revision = 0
        while (page := await self._next_page(pages)) is not None:
            if not revision:
                revision = page.header.revision  # all pages are read at the revision of the first
                if not self._keeps_other_keys:
                    await refuse_other_keys(self._source, self._destination, self._prefixes, revision)
            self._cluster_id = page.header.cluster_id
            await self._apply([self._put_request_for(pair)] for pair in page.kvs)
        self.next_revision = revision + 1

    async def _copy_leased_keys(self, is_wanted: Callable[[int], bool]) -> None:
        """Copy the keys whose lease id `is_wanted`."""
        pages = self._source.client.get_pages(self._prefixes.source, prefix=True)
        while (page := await self._next_page(pages)) is not None:
            # The watch will bring the newer keys.
            mirrored = (pair for pair in page.kvs if pair.mod_revision < self.next_revision)
            await self._apply(
                [self._put_request_for(pair)] for pair in mirrored if pair.lease and is_wanted(pair.lease)
            )

    async def _replace_expired(self, leases: LeaseCopies) -> None:
        """Copy keys again whenever their copies have expired before the originals. Runs until cancelled."""
        while True:
            expired = await leases.expired()
            self._say(
                f"copying the keys of {len(expired):,} leases again: their copies were not renewed in time"
            )
            async with self._apply_lock:
                await self._copy_leased_keys(expired.__contains__)

    async def _next_page(self, pages: Pages) -> RangeResponse | None:
        return await self._source.retry(lambda: anext(pages, None))

    # Following changes

    async def _receive(self) -> Sequence[WatchResponse]:
        """Return the next watch responses. After a failure, the next call creates a new watch."""
        if self._watch is None:
            # Progress notifications advance an idle watch, so that the source's compactions do not overtake
            # it.
            self._watch = self._source.client.watch(
                self._prefixes.source,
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

    async def _apply_events(self, responses: Sequence[WatchResponse]) -> None:
        events = [event for response in responses for event in response.events]
        await self._apply(
            [self._change_for(event) for event in same_revision]
            for _, same_revision in groupby(events, lambda event: event.kv.mod_revision)
        )
        last = responses[-1]
        seen_revision = last.events[-1].kv.mod_revision if last.events else last.header.revision
        self.next_revision = max(self.next_revision, seen_revision + 1)
        self._cluster_id = last.header.cluster_id

    # Writing to the destination

    async def _apply(self, revisions: Iterable[Sequence[Change]]) -> None:
        for changes in combined(revisions, self._limits):
            if self._leases:
                await self._leases.write(changes, self._writer.write)
            else:
                await self._writer.write(changes)
            self.count += len(changes)

    def _change_for(self, event: Event) -> Change:
        if event.type == Event.DELETE:
            return delete_request(self._prefixes.at_destination(event.kv.key))
        return self._put_request_for(event.kv)

    def _put_request_for(self, pair: KeyValue) -> PutRequest:
        """Return the put of a key's copy. It names the source's lease, which `LeaseCopies` replaces."""
        lease = pair.lease if self._leases else 0
        return put_request(self._prefixes.at_destination(pair.key), pair.value, lease=lease)
