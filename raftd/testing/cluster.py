"""An in-process cluster: real raftd nodes on loopback and real files, with Trio in a separate thread. A
single node starts in about 30 ms, three in about 200 ms."""

import shutil
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from pathlib import Path
from typing import Any, Self

import trio

from clientctl.leases import kept_in_this_process
from clientctl.recipes import skipped_time
from clientctl.threads.greenlets import are_threads_replaced
from clientctl.threads.trio_thread import TrioThread
from raftd import config
from raftd.duties.leases import Leases
from raftd.lifecycle import startup
from raftd.node.read import Read, read_nothing, run_read
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.serving.transport.descriptors import raise_soft_limit
from raftd.shared.errors import without_groups
from raftd.shared.log import embedded_context
from raftd.shared.ports import PortGuard
from raftd.shared.settings.hosts import split_address
from raftd.shared.tasks.clock import current_time
from raftd.testing.steady_clock import SteadyClock
lazy from clientctl.sync import Client  # not needed by tests that use another client

SETTLE_POLL_S = 0.001
HEARTBEAT_MS = 2 * config.TICK_MS
ELECTION_TIMEOUT_MS = 20 * config.TICK_MS
START_S = 30.0
"""The startup timeout."""


class _Daemon(Daemon):
    """Stands in for the node's process."""

    def __init__(self) -> None:
        super().__init__({})
        self.is_serving = trio.Event()

    def ready(self) -> None:
        """Signal that the node is serving. The node also calls this earlier, while it waits for its peers."""
        if self.program is not None:
            self.is_serving.set()


class Member:
    """One node of a `Cluster`, with its `name` and its client address `endpoint`."""

    def __init__(self, cluster: Cluster, configuration: NodeConfiguration) -> None:
        self.name = configuration.name
        self.endpoint = configuration.client_urls[0].removeprefix("http://")
        """The client address, HOST:PORT."""
        self._cluster = cluster
        self._configuration = configuration
        self._daemon: _Daemon | None = None
        self._exit_status: Future[int] | None = None

    def __repr__(self) -> str:
        state = "leader" if self.leads else "running" if self.is_running else "stopped"
        return f"<Member {self.name} at {self.endpoint}, {state}>"

    @property
    def is_running(self) -> bool:
        """False after `kill`, until `start`."""
        return self._exit_status is not None and not self._exit_status.done()

    @property
    def leads(self) -> bool:
        """True if this node considers itself the leader."""
        return self.is_running and self._node is not None and self._node.is_leader

    def kill(self) -> None:
        """Stop the node abruptly: its connections break, and it does not transfer leadership. Its data is
        kept."""
        if self.is_running:
            self._cluster.thread.call_soon(self._stop_abruptly)
            assert self._exit_status is not None
            self._exit_status.result()

    def start(self) -> None:
        """Start the node again after `kill`, and wait until it serves."""
        if not self.is_running:
            self.begin()
            self.wait_until_serving()

    def begin(self) -> None:
        """Start the node without waiting for it to serve.

        :meta private:
        """
        self._cluster.thread.wait(self._make_daemon)
        assert self._daemon is not None
        self._exit_status = self._cluster.thread.start(
            partial(startup.run, self._configuration, self._daemon)
        )

    async def _make_daemon(self) -> None:
        self._daemon = _Daemon()

    def wait_until_serving(self, others: Sequence[Member] = ()) -> None:
        """Wait until the node serves. Raises the error that stopped it or one of the `others` first, or
        TimeoutError.

        :meta private:
        """
        assert self._daemon is not None
        serving = self._cluster.thread.start(self._daemon.is_serving.wait)
        members_by_exit = {
            server._exit_status: server for server in (self, *others) if server._exit_status is not None
        }
        futures: list[Future[Any]] = [serving, *members_by_exit]
        deadline = time.monotonic() + START_S
        # Some builds of Python time their waits by the wall clock, which may jump.
        while not any(future.done() for future in futures) and (left_s := deadline - time.monotonic()) > 0:
            wait(futures, left_s, FIRST_COMPLETED)
        if not serving.done():
            serving.cancel()
            for exit_status, member in members_by_exit.items():
                if exit_status.done():
                    if isinstance(error := exit_status.exception(), Exception):
                        raise without_groups(error)
                    raise RuntimeError(f"node {member.name} exited before it was ready")
            raise TimeoutError(f"node {self.name} is still not serving after {START_S:g} s")

    @property
    def cluster_id(self) -> int:
        """The id in the replies of this node, which must be serving.

        :meta private:
        """
        assert self._daemon is not None
        program: Any = self._daemon.program
        return int(program.membership.cluster_id)

    @property
    def _node(self) -> Any:
        return None if self._daemon is None or self._daemon.program is None else self._daemon.program.node

    def _stop_abruptly(self) -> None:
        """Called on the cluster's thread."""
        assert self._daemon is not None
        self._daemon.shutdown_forced = True
        self._daemon.shutdown_requested.set()
        if self._node is not None:
            program: Any = self._daemon.program
            for account in list(program.admission.accounts):
                account.connection.close()

    async def advance_clock(self, seconds: float, expire_held: bool) -> None:
        """Do the leader's part of `Cluster.advance_clock`, on the cluster's thread.

        :meta private:
        """
        # A lease is counted down only once its grant is applied, which may be after the reply.
        await run_read(self._node.read, Read(read_nothing, internal=True))
        await self._until_leases_settle()
        held_leases = [] if expire_held else kept_in_this_process()
        self._node.advance_cluster_time(int(seconds * 1000))
        self._leases.renew_now(held_leases)  # before any task can see that these leases have run out
        await self._until_leases_settle()
        # A new leader would count a long lease from its last recorded renewal.
        await self._leases.times(held_leases, renew=True, deadline=current_time() + START_S)

    @property
    def _leases(self) -> Leases:
        assert self._daemon is not None
        program: Any = self._daemon.program
        leases: Leases = program.duties.leases
        return leases

    async def _until_leases_settle(self) -> None:
        with trio.move_on_after(START_S):
            while not self._leases.is_settled:  # noqa: ASYNC110 (only tests wait for it)
                await trio.sleep(SETTLE_POLL_S)
            return
        raise TimeoutError(f"node {self.name} could not expire its leases; has the cluster lost its quorum?")


class Cluster:
    """A running cluster of `size` nodes. `close` it, or use it as a context manager; that deletes its data.

    `members` has a `Member` for each node. If `directory` is given, the data is stored there and kept, so a
    later cluster can reuse it.
    """

    def __init__(self, size: int = 1, *, directory: Path | None = None) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="raftd-")) if directory is None else directory
        self._keeps_directory = directory is not None
        if are_threads_replaced():
            raise RuntimeError(
                "servers need real threads: gevent or eventlet has monkey-patched threading in this process"
            )
        raise_soft_limit()
        self._ports = PortGuard()
        self._clients: list[Client] = []
        self._cluster_id = 0
        self.thread = TrioThread(embedded_context(), clock=SteadyClock())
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
            self._cluster_id = self.members[0].cluster_id
        except BaseException:
            self.close()
            raise

    def __repr__(self) -> str:
        return f"<Cluster at {', '.join(self.endpoints)}>"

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
        """The host of `endpoint`."""
        return split_address(self.endpoint)[0]

    @property
    def port(self) -> int:
        """The port of `endpoint`."""
        return split_address(self.endpoint)[1]

    @property
    def url(self) -> str:
        """`endpoint` as a URL."""
        return f"http://{self.endpoint}"

    @property
    def leader(self) -> Member:
        """The leader, after waiting for an election if needed. Raises TimeoutError if there is no
        majority."""
        return self.thread.wait(self._find_leader)

    async def _find_leader(self) -> Member:
        with trio.move_on_after(START_S):
            while True:
                leaders = [member for member in self.members if member.leads]
                if len(leaders) == 1:
                    return leaders[0]
                await trio.sleep(config.TICK_MS / 1000)
        raise TimeoutError("too few nodes are running for a quorum")

    def client(self, **options: Any) -> Client:
        """Return a new `clientctl.sync.Client`, which is closed with the cluster."""
        self._clients.append(Client(self.endpoints, **options))
        return self._clients[-1]

    def advance_clock(self, seconds: float, *, expire_held: bool = False) -> None:
        """Advance the cluster's time, and return once the leases that run out within that time have expired
        with their keys. The ticks of `Client.every` that fall within it become due for all clients in this
        process. Leases do not age while the cluster has no quorum.

        A lease that a client in this process keeps alive survives, as it would survive real time. So do its
        locks, registrations and jobs. With `expire_held`, it expires too, as if its holder had been paused.
        """
        if 2 * sum(member.is_running for member in self.members) > len(self.members):
            self.thread.wait(partial(self.leader.advance_clock, seconds, expire_held))
        skipped_time.skip(self._cluster_id, seconds)

    def close(self) -> None:
        """Stop all nodes and delete their data, unless `directory` was given. Idempotent."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        skipped_time.by_cluster.pop(self._cluster_id, None)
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
