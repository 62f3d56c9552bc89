"""A cluster with all its actors, and the simulated clock."""

import math
import re
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from tests.full_stack.actor import Actor
from tests.full_stack.addresses import (
    ADMINISTRATOR,
    CLIENTS,
    MACHINES,
    NODES_MAX,
    OPERATOR,
    UPLOADER,
    USER_ADMIN,
)
from tests.full_stack.bounds import ALWAYS, OTHERS, SCRIPTED_BOUNDS, SHORT_LOG
from tests.full_stack.clients import Knowledge
from tests.full_stack.cluster import SHAPE, Cluster
from tests.full_stack.declarations import Declarer
from tests.full_stack.demands import DemandingClient
from tests.full_stack.faults import GROUPS, Faults, Time
from tests.full_stack.lags import Lags
from tests.full_stack.ledger import Ledger
from tests.full_stack.maintenance import Operator
from tests.full_stack.member_checks import MemberChecks
from tests.full_stack.replicas import Replicas
from tests.full_stack.script import Script, Step
from tests.full_stack.staging import start_unrelated_cluster
from tests.full_stack.timelines import check_timelines
from tests.full_stack.uploader import BackupService
from tests.full_stack.user_admin import UserAdmin
from tests.full_stack.vocabulary import NODES, PROXIES, understand

WAIT_LIMIT_S = 30.0
"""Above the longest time for which a client takes a dead connection for a silent one."""
LOOK_S = 0.02
TIME = "time"
SUBJECTS = {
    ADMINISTRATOR: Declarer,
    USER_ADMIN: UserAdmin,
    OPERATOR: Operator,
    UPLOADER: BackupService,
    TIME: Time,
}
SUBJECTS |= dict.fromkeys(CLIENTS, DemandingClient)
"""The class with the sentences of each subject. The steps of all others are `Faults`."""


class Failed(Exception):
    """The story has a problem, and ends."""


def check(script: Script) -> None:
    """Raise ValueError for a setting or a step that means nothing."""
    for name, value in script.settings:
        if name not in (*SHAPE, *ALWAYS, *SHORT_LOG, *OTHERS, *SCRIPTED_BOUNDS):
            raise ValueError(f"there is no setting {name}: see tests/full_stack/bounds.py")
        if name == "nodes" and not 1 <= value <= NODES_MAX:
            raise ValueError(f"a cluster has 1 to {NODES_MAX} nodes, not {value}")
        if name == "proxies" and not 1 <= value <= len(PROXIES):
            raise ValueError(f"a cluster has 1 to {len(PROXIES)} proxies, not {value}")
    if not script.steps:
        raise ValueError("the story has no step")
    for step in script.steps:
        if not 0 <= step.at < math.inf:
            raise ValueError(f"{step.at} is no time of a step")
        if step.who not in (*MACHINES, *NODES, *GROUPS, TIME):
            raise ValueError(f"there is no {step.who}: see tests/full_stack/addresses.py")
        understand(SUBJECTS.get(step.who, Faults), step.words)


class Stage:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.story = cluster, cluster.story
        self.faults = Faults(cluster)
        self.time = Time(cluster)
        self.replicas = Replicas(cluster)
        self.known = Knowledge(cluster.history, Ledger(self.story, self.replicas.events))
        self.lags = Lags(cluster)
        check_timelines(cluster.story)
        self.user_admin, self.operator = UserAdmin(cluster), Operator(cluster)
        self.administrator = Declarer(cluster)
        self.member_checks = MemberChecks(cluster)
        self.clients: dict[str, DemandingClient] = {}
        self.uploader: BackupService | None = None
        self.image: tuple[int, Path] | None = None
        """If the cluster begins with one member: its id, and its directory at that time."""

    def open(self) -> None:
        """Start the servers, and begin the story when all listen and one leads."""
        cluster = self.cluster
        for server in cluster.servers.values():
            server.start()
        ports = len(cluster.servers) + len(cluster.nodes) * (1 + cluster.has_moves)
        if cluster.has_unrelated_cluster:
            start_unrelated_cluster(cluster)
            ports += 2
        self.expect("no cluster forms", lambda: cluster.leader and len(cluster.network.listeners) == ports)
        if cluster.has_users:
            self.user_admin.begin(self.user_admin.set_up)
            self.finish_steps("authentication cannot be enabled")
            nodes = [cluster.servers[name] for name in cluster.nodes]
            self.expect("a node does not learn of the users", lambda: all(it.has_users for it in nodes))
            cluster.history.facts.settle()
        if len(cluster.nodes) == 1:
            only = cluster.servers[cluster.leader]
            self.image = only.member_id, only.save_image()
        self.story.began = cluster.world.now
        self.story.tell(f"{cluster.leader} leads")

    def client(self, name: str) -> DemandingClient:
        if name not in self.clients:
            self.clients[name] = DemandingClient(name, self.cluster, self.known)
        return self.clients[name]

    def take(self, step: Step) -> None:
        self.wait(max(0.0, step.at - self.story.now))
        self.story.report.lines.append(str(step))
        sentence, blanks = understand(SUBJECTS.get(step.who, Faults), step.words)
        if step.who == TIME:
            self.story.count("jumps of time")
            sentence.method(self.time, **blanks)
        elif step.who in SUBJECTS:
            if step.who == UPLOADER and self.uploader is None:
                self.uploader = BackupService(self.cluster)
            actor = self.client(step.who) if step.who in CLIENTS else self._actors()[step.who]
            actor.begin(partial(sentence.method, actor, **blanks))
        else:
            self.story.count("faults")
            self.story.count(f"fault {sentence.method.__name__}")
            for server in filter(None, map(self.cluster.servers.get, self.faults.names(step.who))):
                sentence.method(self.faults, server, **blanks)

    def wait(self, seconds: float) -> None:
        """Raises Failed."""
        self.cluster.world.run(seconds)
        self.member_checks.check()
        self.faults.lost_disks.check()
        if self.story.report.problem:
            raise Failed

    def wait_until(self, holds: Callable[[], object]) -> bool:
        """False if it does not come true within `WAIT_LIMIT_S`."""
        end = self.story.now + WAIT_LIMIT_S
        while not holds():
            if self.story.now > end:
                return False
            self.wait(LOOK_S)
        return True

    def expect(self, problem: str, holds: Callable[[], object]) -> None:
        """Wait until it holds. Raises Failed."""
        if not self.wait_until(holds):
            self.story.fail(problem, f"after {WAIT_LIMIT_S:.0f} s; still waiting: {', '.join(self._busy())}")
            raise Failed

    def note(self, problems: Iterable[str]) -> None:
        """Fail the story with a checker's first problem, if there is one."""
        for problem in problems:
            wording = re.match(r"[^:,A-Z]*", problem)[0]
            self.story.fail(re.sub(r" \S*\d\S*", " …", wording).strip(), problem)

    def finish_steps(self, problem: str) -> None:
        self.expect(problem, lambda: not self._busy())

    def _busy(self) -> list[str]:
        return [name for name, actor in self._actors().items() if actor.unfinished]

    def _actors(self) -> dict[str, Actor]:
        others = (self.administrator, self.user_admin, self.operator, self.uploader)
        return self.clients | {it.name: it for it in others if it}
