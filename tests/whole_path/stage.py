"""A cluster with all who act on it, and the passing of time."""

from collections.abc import Callable
from functools import partial

from tests.whole_path.addresses import ADMINISTRATOR, CLIENTS
from tests.whole_path.administrator import Administrator
from tests.whole_path.clients import Client, Knowledge
from tests.whole_path.cluster import Cluster
from tests.whole_path.faults import Faults
from tests.whole_path.replicas import Replicas
from tests.whole_path.script import Step
from tests.whole_path.vocabulary import understand

PATIENCE_S = 30.0
"""Above the longest time for which a client takes a dead connection for a silent one."""
LOOK_S = 0.05


class Failed(Exception):
    """The story has a problem, and ends."""


class Stage:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.story = cluster, cluster.story
        self.known = Knowledge()
        self.faults = Faults(cluster)
        self.replicas = Replicas(cluster.story)
        self.administrator = Administrator(cluster)
        self.clients: dict[str, Client] = {}

    def open(self) -> None:
        """Start the servers, and begin the story when all listen and one leads."""
        cluster = self.cluster
        for server in cluster.servers.values():
            server.start()
        ports = len(cluster.servers) + len(cluster.nodes)
        self.expect("no cluster forms", lambda: cluster.leader and len(cluster.network.listeners) == ports)
        self.story.began = cluster.world.now
        self.story.tell(f"{cluster.leader} leads")

    def client(self, name: str) -> Client:
        if name not in self.clients:
            self.clients[name] = Client(name, self.cluster, self.known)
        return self.clients[name]

    def take(self, step: Step) -> None:
        self.wait(max(0.0, step.at - self.story.now))
        self.story.report.lines.append(str(step))
        if step.who in (*CLIENTS, ADMINISTRATOR):
            actor = self.administrator if step.who == ADMINISTRATOR else self.client(step.who)
            sentence, blanks = understand(type(actor), step.words)
            actor.begin(partial(sentence.method, actor, **blanks))
            return
        sentence, blanks = understand(Faults, step.words)
        self.story.count("faults")
        self.story.count(f"fault {sentence.method.__name__}")
        for server in filter(None, map(self.cluster.servers.get, self.faults.names(step.who))):
            sentence.method(self.faults, server, **blanks)

    def wait(self, seconds: float) -> None:
        """Raises Failed."""
        self.cluster.world.run(seconds)
        if self.story.report.problem:
            raise Failed

    def wait_until(self, holds: Callable[[], object]) -> bool:
        """False if it does not come true within `PATIENCE_S`."""
        end = self.story.now + PATIENCE_S
        while not holds():
            if self.story.now > end:
                return False
            self.wait(LOOK_S)
        return True

    def expect(self, problem: str, holds: Callable[[], object]) -> None:
        """Wait until it holds. Raises Failed."""
        if not self.wait_until(holds):
            self.story.fail(problem, f"after {PATIENCE_S:.0f} s; still waiting: {', '.join(self._busy())}")
            raise Failed

    def finish_steps(self, problem: str) -> None:
        self.expect(problem, lambda: not self._busy())

    def _busy(self) -> list[str]:
        return [actor.name for actor in (*self.clients.values(), self.administrator) if actor.unfinished]
