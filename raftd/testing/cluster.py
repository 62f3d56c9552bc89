"""A cluster in the process that uses it: the nodes that `raftd` runs, on loopback and on real files, with
Trio in a thread of their own. A single node serves after some 30 ms, three after some 200."""

import shutil
import tempfile
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import trio

from raftd import config
from raftd.lifecycle import startup
from raftd.options import NodeConfiguration
from raftd.shared.errors import without_groups
from raftd.shared.log import guest_context
from raftd.shared.process.daemon import Daemon
from raftd.shared.process.ports import PortGuard
from raftd.shared.tasks.greenlets import are_threads_replaced
from raftd.shared.tasks.trio_thread import TrioThread

if TYPE_CHECKING:
    from clientctl.sync import Client

HEARTBEAT_MS = 2 * config.TICK_MS
ELECTION_TIMEOUT_MS = 20 * config.TICK_MS
START_S = 30.0
"""A cluster that does not serve by then never will."""


class _Daemon(Daemon):
    """The process that a node believes to be in."""

    def __init__(self) -> None:
        super().__init__({})
        self.is_serving = trio.Event()

    def ready(self) -> None:
        """Take note of a node that serves. It also calls this while it waits for the others."""
        if self.program is not None:
            self.is_serving.set()


class Member:
    """One node of a `Cluster`."""

    def __init__(self, cluster: "Cluster", configuration: NodeConfiguration) -> None:
        self.name = configuration.name
        self.endpoint = configuration.client_urls[0].removeprefix("http://")
        """Its address for clients, HOST:PORT."""
        self._cluster = cluster
        self._configuration = configuration
        self._daemon: _Daemon | None = None
        self._ended: Future[int] | None = None

    @property
    def is_running(self) -> bool:
        return self._ended is not None and not self._ended.done()

    @property
    def leads(self) -> bool:
        """True if it is the leader, as far as it knows."""
        return self.is_running and self._node is not None and self._node.leads

    def kill(self) -> None:
        """End the node at once: its connections break, and it hands nothing over. Its data stay."""
        if self.is_running:
            self._cluster.thread.call_soon(self._break)
            assert self._ended is not None
            self._ended.result()

    def start(self) -> None:
        """Start the node again after `kill`, and wait until it serves."""
        if not self.is_running:
            self.begin()
            self.wait_until_serving()

    def begin(self) -> None:
        """Start the node, which may have to wait for others before it serves."""
        self._cluster.thread.wait(self._make_daemon)
        assert self._daemon is not None
        self._ended = self._cluster.thread.start(partial(startup.run, self._configuration, self._daemon))

    async def _make_daemon(self) -> None:
        self._daemon = _Daemon()

    def wait_until_serving(self, others: Sequence["Member"] = ()) -> None:
        """Raises what ended the node instead, or one of the `others` that it needs; else TimeoutError."""
        assert self._daemon is not None
        serving = self._cluster.thread.start(self._daemon.is_serving.wait)
        ends = {it._ended: it for it in (self, *others) if it._ended is not None}
        awaited: list[Future[Any]] = [serving, *ends]
        done, _ = wait(awaited, START_S, FIRST_COMPLETED)
        if serving not in done:
            serving.cancel()
            for ended, member in ends.items():
                if ended.done():
                    if isinstance(error := ended.exception(), Exception):
                        raise without_groups(error)
                    raise RuntimeError(f"node {member.name} has ended before it served")
            raise TimeoutError(f"node {self.name} does not serve after {START_S:g} s")

    @property
    def _node(self) -> Any:
        return None if self._daemon is None or self._daemon.program is None else self._daemon.program.node

    def _break(self) -> None:
        """Called on the cluster's thread."""
        assert self._daemon is not None
        self._daemon.hurried = True
        self._daemon.shutdown_requested.set()
        if self._node is not None:
            for connection in self._node.reads.send_buffers.connections:
                connection.close()

    def advance_clock(self, seconds: float) -> None:
        """See `Cluster.advance_clock`."""
        if self._node is not None:
            self._cluster.thread.call_soon(partial(self._node.advance_clock, int(seconds * 1000)))


class Cluster:
    """`size` nodes that serve. `close` it, or use it as a context manager; its data go with it.

    `directory` is where the data go, and stay, if given: a cluster that is begun there again has them.
    """

    def __init__(self, size: int = 1, *, directory: Path | None = None) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="raftd-")) if directory is None else directory
        self._keeps_directory = directory is not None
        if are_threads_replaced():
            raise RuntimeError(
                "servers need real threads: gevent or eventlet have replaced those of this process"
            )
        self._ports = PortGuard()
        self._clients: list[Client] = []
        self.thread = TrioThread(guest_context())
        names = [f"n{number}" for number in range(1, size + 1)]
        peers = tuple((name, f"http://127.0.0.1:{self._ports.take_free()}") for name in names)
        self.members: Sequence[Member] = [
            Member(
                self,
                NodeConfiguration(
                    name=name,
                    data_dir=self._directory / name,
                    listen_client_urls=(f"http://127.0.0.1:{self._ports.take_free()}",),
                    listen_peer_urls=(peer_url,),
                    initial_cluster=peers,
                    heartbeat_interval_ms=HEARTBEAT_MS,
                    election_timeout_ms=ELECTION_TIMEOUT_MS,
                ),
            )
            for name, peer_url in peers
        ]
        try:
            for member in self.members:
                member.begin()
            for member in self.members:
                member.wait_until_serving(self.members)
        except BaseException:
            self.close()
            raise

    @property
    def endpoints(self) -> list[str]:
        """The addresses of all nodes, HOST:PORT."""
        return [member.endpoint for member in self.members]

    @property
    def endpoint(self) -> str:
        """The address of the first node."""
        return self.members[0].endpoint

    @property
    def host(self) -> str:
        return self.endpoint.rpartition(":")[0]

    @property
    def port(self) -> int:
        return int(self.endpoint.rpartition(":")[2])

    @property
    def url(self) -> str:
        return f"http://{self.endpoint}"

    @property
    def leader(self) -> Member:
        """The node that leads; waits for an election. Raises TimeoutError if there is no majority."""
        return self.thread.wait(self._find_leader)

    async def _find_leader(self) -> Member:
        with trio.move_on_after(START_S):
            while True:
                leaders = [member for member in self.members if member.leads]
                if len(leaders) == 1:
                    return leaders[0]
                await trio.sleep(config.TICK_MS / 1000)
        raise TimeoutError("no majority of the nodes is running")

    def client(self, **options: Any) -> "Client":
        """Return a new `clientctl.sync.Client` of this cluster, which ends with it."""
        from clientctl.sync import Client  # a test with another client does without it

        self._clients.append(Client(self.endpoints, **options))
        return self._clients[-1]

    def advance_clock(self, seconds: float) -> None:
        """Let the cluster's time jump: leases that end within it expire at once."""
        for member in self.members:
            member.advance_clock(seconds)

    def close(self) -> None:
        """End all nodes, and delete their data. Idempotent."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        try:
            for member in self.members:
                member.kill()
        finally:
            self.thread.stop()
            self._ports.close()
            if not self._keeps_directory:
                shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
