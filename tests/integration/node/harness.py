"""Whole nodes in one process for tests: real Raft, real LMDB, links in memory.

Unless a test asks for threads, `InlineWriter` does what the writer threads do, and workers run, on the Trio
thread: under the autojump clock nothing runs behind the clock's back, which leaps while it waits for a
thread. The store and its transactions are the real ones.
"""

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from raftd.core.config import RaftConfig
from raftd.core.messages import Envelope
from raftd.duties.quota import flush_tables
from raftd.kv import TABLES, StateMachine
from raftd.kv.schema.log_entry import COMMAND_OVERHEAD_BYTES, GroupResults, Result, single
from raftd.kv.schema.write_batch import one_by_one
from raftd.node.node import Node
from raftd.node.proposals import Refusal, Submission
from raftd.node.writer_link import Report, WriterThread
from raftd.store import Flushed, FlushJob, Logged, Member, Store, WriteJob, form_cluster
from tests.support.waiting import until


class InlineWriter:
    """Runs each job immediately, and reports it."""

    def __init__(self, store: Store, done: Callable[[list[Report]], None]) -> None:
        self._store = store
        self._done = done

    def submit(self, job: WriteJob) -> None:
        self._store.write_log([(job.hard_state, job.entries)])
        self._done([Logged(job)])

    def flush(self, job: FlushJob) -> None:
        for changes in job.changes:
            self._store.write(changes)
        self._store.flush(job.applied_index)
        self._done([Flushed(job.applied_index)])

    async def close(self) -> bool:
        """Nothing is ever left over."""
        return True


class MemoryNetwork:
    """Delivers what nodes send, in order, unless the receiver or the pair is cut off."""

    def __init__(self) -> None:
        self.nodes: dict[int, Node] = {}
        self.isolated: set[int] = set()

    def send_from(self, sender: int, envelopes: Sequence[Envelope]) -> None:
        for envelope in envelopes:
            receiver = self.nodes.get(envelope.to)
            if receiver is not None and not self.isolated & {sender, envelope.to}:
                receiver.receive(sender, [envelope.message])

    def isolate(self, node_id: int) -> None:
        """Cuts a node off from all others; its streams break."""
        self.isolated.add(node_id)
        for other in self.nodes:
            if other != node_id:
                self.nodes[other].on_stream_broken(node_id)
                self.nodes[node_id].on_stream_broken(other)


class NodeLinks:
    def __init__(self, network: MemoryNetwork, node_id: int) -> None:
        self._network = network
        self._node_id = node_id

    def send(self, envelopes: Sequence[Envelope]) -> None:
        self._network.send_from(self._node_id, envelopes)

    def data_bytes_from(self, member: int) -> int:
        return 0

    data_bytes_to = data_bytes_from


class Nodes:
    """`count` nodes of one cluster, running."""

    def __init__(self, network: MemoryNetwork, stores: dict[int, Store], nursery: trio.Nursery) -> None:
        self.network = network
        self.stores = stores
        self.start_soon = nursery.start_soon
        """For what runs as long as the nodes."""

    @property
    def all(self) -> list[Node]:
        return [self.network.nodes[node_id] for node_id in sorted(self.network.nodes)]

    async def leader(self) -> Node:
        await until(lambda: self._leaders())
        return self._leaders()[0]

    def _leaders(self) -> list[Node]:
        heard = [node for node in self.all if node.raft.node_id not in self.network.isolated]
        leaders = [node for node in heard if node.is_leader]
        if len(leaders) == 1 and all(node.soft_state.leader == leaders[0].raft.node_id for node in heard):
            return leaders
        return []


async def _run_at_once[T](function: Callable[..., T], *arguments: Any, **_: Any) -> T:
    await trio.lowlevel.checkpoint()
    return function(*arguments)


@asynccontextmanager
async def running_nodes(
    directory: Path, count: int = 3, *, threads: bool = False, writer: type[InlineWriter] = InlineWriter
) -> AsyncIterator[Nodes]:
    """With `threads` real threads write and read; then the test needs the real clock."""
    async with nodes_of(formed(directory, count), WriterThread if threads else writer) as nodes:
        yield nodes


def formed(directory: Path, count: int) -> list[Store]:
    """The stores of a new cluster."""
    stores = [Store.open(directory / f"n{number}", tables=TABLES) for number in range(count)]
    for number, store in enumerate(stores):
        store.claim(f"n{number}", "token")
    members = [
        Member(store.identity.member_id, f"n{number}", (f"http://p{number}:1",), (f"http://c{number}:1",))
        for number, store in enumerate(stores)
    ]
    for store in stores:
        store.bootstrap(form_cluster("token", members))
    return stores


@asynccontextmanager
async def nodes_of(
    opened: Sequence[Store], writer: type[WriterThread | InlineWriter] = InlineWriter
) -> AsyncIterator[Nodes]:
    """Run a node on each store, and close the stores."""
    stores = {store.identity.member_id: store for store in opened}
    network, patch = MemoryNetwork(), pytest.MonkeyPatch()
    if writer is not WriterThread:
        patch.setattr(trio.to_thread, "run_sync", _run_at_once)
    try:
        for node_id, store in stores.items():
            network.nodes[node_id] = Node(
                RaftConfig(node_id, tuple(sorted(stores))),
                store.recover(),
                store,
                partial(writer, store),
                StateMachine(),
                NodeLinks(network, node_id),
                random.Random(node_id),
            )
        async with trio.open_nursery() as nursery:
            for node in network.nodes.values():
                nursery.start_soon(node.run)
            yield Nodes(network, stores, nursery)
            nursery.cancel_scope.cancel()
    finally:
        patch.undo()
        for store in stores.values():
            store.close()


async def submit(node: Node, kind: int, request: bytes) -> Sequence[Result] | Refusal:
    """Submit one command without a session, and return its result."""
    ended = trio.Event()
    answers: list[Sequence[Result] | Refusal] = []

    def done(answer: GroupResults | Refusal) -> None:
        answers.append(
            answer if isinstance(answer, Refusal) else [Result(*fields) for fields in one_by_one(answer)]
        )
        ended.set()

    node.submit(Submission(single(kind, request), COMMAND_OVERHEAD_BYTES + len(request), done))
    await ended.wait()
    return answers[0]


async def flush(*nodes: Node) -> None:
    """Wait until all that these nodes have answered or applied is in LMDB."""
    for node in nodes:
        await flush_tables(node)
