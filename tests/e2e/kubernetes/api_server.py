"""The calls that Kubernetes' API server makes, and the cache that it keeps by watches.

Each object is one key. An update names the revision of what is to be replaced. Objects are listed at
one revision, in pages, and watched from the next revision on; all watches share a stream.
"""

import itertools
from collections.abc import Sequence
from contextlib import suppress

import trio
from google.protobuf.message import Message

from clientctl.requests import compare, delete_request, put_request, range_request, txn_request
from raftd.serving.frontend.watch_rules import INVALID_WATCH_ID
from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.rpc_pb2 import (
    RangeResponse,
    TxnResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.stream import MessageStream, StreamEnded
from tests.support.methods import KV, WATCH
from tests.support.waiting import BOUND_S

RETRY_S = 0.01
PROGRESS_S = 0.1
"""While a list waits, progress is asked for so often."""
COMPACT_KEY = "compact_rev_key"


class ApiServer:
    """An API server with `--etcd-servers`, here as HOST:PORT."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self.endpoints = endpoints
        self._turns = itertools.cycle(endpoints)

    async def call(self, method: str, request: Message) -> Message:
        """Call one endpoint after the other until one serves. Raises Status for any other answer."""
        with trio.fail_after(BOUND_S):
            while True:
                async with connect(next(self._turns), isolated=True) as channel:
                    try:
                        reply: Message = await channel.unary(KV[method], request, timeout=BOUND_S)
                        return reply
                    except Status as status:
                        if status.code != UNAVAILABLE:
                            raise
                await trio.sleep(RETRY_S)

    async def write(self, key: str, value: str, revision: int = 0, *, lease: int = 0) -> TxnResponse:
        """Replace the object of this revision, or create it; otherwise return the present one."""
        put = put_request(key, value, lease=lease)
        return await self._txn(key, revision, put)

    async def delete(self, key: str, revision: int) -> TxnResponse:
        return await self._txn(key, revision, delete_request(key))

    async def _txn(self, key: str, revision: int, change: Message) -> TxnResponse:
        condition = compare(key, "mod", "=", revision)
        reply = await self.call("Txn", txn_request([condition], [change], [range_request(key)]))
        assert isinstance(reply, TxnResponse)
        return reply

    async def page(
        self, prefix: str, *, limit: int = 0, revision: int = 0, after: bytes = b""
    ) -> RangeResponse:
        """Return the objects behind the key `after`."""
        request = range_request(prefix, prefix=True, limit=limit, revision=revision)
        if after:
            request.key = after + b"\0"
        reply = await self.call("Range", request)
        assert isinstance(reply, RangeResponse)
        return reply

    async def compact(self, round_: int, revision: int) -> int:
        """Compact at `revision`, if no other API server has begun this round. Return the next round."""
        condition = compare(COMPACT_KEY, "version", "=", round_)
        reply = await self.call(
            "Txn",
            txn_request([condition], [put_request(COMPACT_KEY, str(revision))], [range_request(COMPACT_KEY)]),
        )
        assert isinstance(reply, TxnResponse)
        if not reply.succeeded:
            return int(reply.responses[0].response_range.kvs[0].version)
        if revision:
            await self.call("Compact", rpc_pb2.CompactionRequest(revision=revision))
        return round_ + 1


class Cached:
    """The objects with one prefix, and the revision up to which all changes are in them."""

    def __init__(self, prefix: str, listed: RangeResponse) -> None:
        self.prefix = prefix
        self.objects = {kv.key: (kv.mod_revision, kv.value) for kv in listed.kvs}
        self.revision = listed.header.revision

    def take(self, response: WatchResponse) -> None:
        before = self.revision
        for event in response.events:
            revision = event.kv.mod_revision
            assert revision > before, f"{event.kv.key!r} changed at {revision}, but {before} had been reached"
            known = self.objects.pop(event.kv.key, (0, b""))
            assert known == (event.prev_kv.mod_revision, event.prev_kv.value)
            if event.type == event.PUT:
                self.objects[event.kv.key] = revision, event.kv.value
            self.revision = revision


class WatchCache:
    """Caches of several prefixes, filled by one stream; if it breaks, they continue at the next endpoint."""

    def __init__(self, server: ApiServer, prefixes: Sequence[str]) -> None:
        self._server = server
        self._prefixes = prefixes
        self._stream: MessageStream | None = None
        self._changed = trio.Event()
        self.cached: dict[str, Cached] = {}
        self.streams = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. Raises AssertionError for an event that comes too late, or not at all."""
        for prefix in self._prefixes:
            self.cached[prefix] = Cached(prefix, await self._server.page(prefix))
        task_status.started()
        for endpoint in itertools.cycle(self._server.endpoints):
            with suppress(Status, StreamEnded):
                async with connect(endpoint, isolated=True) as channel:
                    async with channel.stream(WATCH, metadata={"hasleader": "true"}) as self._stream:
                        await self._watch(self._stream)
            self._stream = None
            await trio.sleep(RETRY_S)

    async def _watch(self, stream: MessageStream) -> None:
        by_id = dict(enumerate(self.cached.values(), 1))
        for watch_id, cached in by_id.items():
            everything = range_request(cached.prefix, prefix=True)
            create = WatchCreateRequest(
                key=everything.key,
                range_end=everything.range_end,
                start_revision=cached.revision + 1,
                watch_id=watch_id,
                prev_kv=True,
                progress_notify=True,
            )
            await stream.send(WatchRequest(create_request=create))
        self.streams += 1
        while True:
            for response in await stream.receive_all():
                assert not response.canceled, response
                if response.watch_id == INVALID_WATCH_ID:  # it is about all watches of the stream
                    for cached in by_id.values():
                        cached.revision = max(cached.revision, response.header.revision)
                else:
                    by_id[response.watch_id].take(response)
            self._changed.set()
            self._changed = trio.Event()

    async def list(self, prefix: str) -> tuple[int, dict[bytes, tuple[int, bytes]]]:
        """Return the objects once all that had been written before this call is there, and their revision."""
        wanted = (await self._server.page(prefix, limit=1)).header.revision
        cached = self.cached[prefix]
        with trio.fail_after(BOUND_S):
            while cached.revision < wanted:
                request = WatchRequest()
                request.progress_request.SetInParent()
                with suppress(Status, StreamEnded):
                    if self._stream is not None:
                        await self._stream.send(request)
                with trio.move_on_after(PROGRESS_S):
                    await self._changed.wait()
        return cached.revision, dict(cached.objects)
