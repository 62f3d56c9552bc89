"""The epilogue of a history: disasters strike under load, and the operator restores a backup, undoes that,
forces a survivor or bootstraps the cluster again, with faults meanwhile.

Clients, proxies and the uploader keep running. In the end every client must be served, and whatever it was
told must be true of the history that told it (`tests.harness.histories.forks`).
"""

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.full_stack.addresses import ROOT_CLIENT, ROOT_WORKER, UPLOADER, peer_url_of
from tests.full_stack.cluster import Server
from tests.full_stack.lost_disks import LostDisks
from tests.full_stack.maintenance import Backup
from tests.full_stack.stage import Stage
from tests.full_stack.vocabulary import KEYS
from tests.harness.histories.access import ENABLED
from tests.harness.histories.facts import Change
from tests.harness.histories.forks import fork_problems
from tests.harness.histories.records import Call, Outcome
from tests.harness.histories.watches import watch_problem

KINDS = ("restore", "restore", "force", "force", "refound")
UNDO_SHARE = 0.3
"""That share of the restores is undone by the next recovery."""
BUMP_SHARE = 0.4
"""In that share of the epilogues every recovery bumps the revision, so that stock clients can be told."""
FAULTS = (0, 0, 1, 2)
"""During one recovery."""
FAULT_AFTER_S = (0.003, 0.02, 0.1, 0.4)
FAULT_S = (0.05, 0.2, 0.7)
OUTAGE_S = (0.0, 0.05, 0.4)
ABANDONED_RUNS_S = 1.0
LOAD_S = (0.05, 0.3)
"""How long a cluster serves before the next disaster."""
LIBRARY_CLIENTS = ("clientctl-at-p1", "clientctl-at-n1")
"""These take part in any case."""


class Recoveries:
    """`run` raises Failed, or notes a problem."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._cluster, self._story = stage, stage.cluster, stage.story
        self._random = stage.cluster.world.random("recoveries")
        self._bumps = self._random.random() < BUMP_SHARE
        self._members = self._voters()
        """The nodes of the current cluster."""
        self._undo: Callable[[], None] | None = None
        self._has_moved = False
        """True once a cluster has had other members than the first nodes."""

    def run(self, count: int, executed: set[Call]) -> None:
        """Recover this many times. A backup that the history has saved is the first to be restored.
        `executed` has the calls of unknown outcome that have taken effect, and must not do so again."""
        stage, story = self._stage, self._story
        first_call, (first,) = len(self._cluster.history.calls), stage.replicas.timelines.values()
        judged_revision = first.revisions().last
        self._cluster.is_recovering = True
        story.expected_errors += ("endpoint refused",)  # until a proxy has found that its cluster is gone
        self._start_load()
        for number in range(count):
            stage.wait(self._random.uniform(*LOAD_S))
            self._recover("restore" if number == 0 and stage.operator.backups else self._next_kind())
        stage.wait(self._random.uniform(*LOAD_S))
        stage.known.is_loaded = False
        for client in stage.clients.values():
            client.begin(client.insist_on_permitted_key)
        stage.finish_steps("a recovered cluster does not serve")
        self._judge(first_call, judged_revision, executed)

    @property
    def cluster_id(self) -> int:
        """That of the current cluster; 0 unless it has a leader and all its members serve."""
        ids = {it.membership.cluster_id if it.membership else 0 for it in self._members}
        return ids.pop() if len(ids) == 1 and any(it.term_led for it in self._members) else 0

    def _next_kind(self) -> str:
        if self._undo is not None and not self._bumps and self._random.random() < UNDO_SHARE:
            return "undo"
        return self._random.choice([it for it in KINDS if it != "refound" or not self._bumps])

    def _start_load(self) -> None:
        stage = self._stage
        stage.known.is_loaded = True
        for name in LIBRARY_CLIENTS:
            stage.client(name)
        for name, client in stage.clients.items():
            is_told = name.startswith(("clientctl", "worker")) or self._bumps
            client.begin(partial(client.keep_watching, "a..z") if is_told else client.close_watches)
            client.begin(partial(client.keep_cache, self._random.choice(KEYS)))
            if name == ROOT_WORKER:
                client.begin(client.outlast_recoveries)
            elif name != ROOT_CLIENT:
                client.begin(client.keep_busy)

    def _recover(self, kind: str) -> None:
        stage, timelines = self._stage, self._stage.replicas.timelines
        self._story.count(f"recoveries: {kind}")
        stage.faults.lost_disks = LostDisks(self._cluster)  # its rules are those of one cluster
        undo, self._undo = self._undo, None
        before = set(timelines)
        {"restore": self._restore, "force": self._force, "refound": self._refound, "undo": undo}[kind]()
        stage.expect("a recovered cluster does not form", lambda: self.cluster_id in timelines)
        stage.faults.heal()
        has_lost_users = kind == "refound" and self._cluster.has_users
        if has_lost_users or (kind in ("undo", "refound") and self._has_moved):
            self._restart_proxies()
        if (self.cluster_id in before) != (kind == "undo"):
            self._story.fail("a recovery has the wrong identity", f"{kind}: {self.cluster_id:x}")
        used = max(timelines[it].revisions().last for it in before)
        if self._bumps and timelines[self.cluster_id].first_revision <= used:
            self._story.fail("a recovery moves the revision backwards", f"{kind}, after revision {used}")

    # The disasters, and what the operator does.

    def _restart_proxies(self) -> None:
        """A proxy follows an abandoned or empty history by itself only at its own members' addresses,
        and never from a cluster with users to an unrelated one without."""
        self._story.tell("the proxies are restarted")
        for proxy in map(self._cluster.servers.get, self._cluster.proxies):
            proxy.kill()
            proxy.start()

    def _restore(self) -> None:
        stage, facts, struck_at = self._stage, self._cluster.history.facts, self._story.now
        backup = self._some_backup()
        members = self._members
        saved = self._strike(f"they are restored from {backup.path.name}")
        facts.roll_back(backup.known_since, backup.ended, self._story.now)
        self._bootstrap(restore=backup.path, bump_revision=None if self._bumps else 0)
        stage.expect("a restored cluster does not form", lambda: self.cluster_id in stage.replicas.timelines)
        fork = stage.replicas.timelines[self.cluster_id].fork
        if fork is None or fork.parent != backup.cluster_id or fork.revision < backup.least_revision:
            self._story.fail("a backup lacks an acknowledged write", f"{fork}, {backup}")
        if elsewhere := {it: disk for it, disk in saved.items() if it not in self._members}:
            self._return_abandoned(elsewhere)

        def undo() -> None:
            self._strike("they get their former directories back")
            facts.roll_back(struck_at, struck_at, self._story.now)
            for server, (directory, options) in saved.items():
                server.put_back(directory, options)
            self._start(members, list(saved))

        self._undo = undo

    def _return_abandoned(self, saved: dict[Server, tuple[Path, dict[str, object]]]) -> None:
        """Let members of the replaced cluster run while the restored one restarts. Only proxies reach
        them."""
        stage, served, restored = self._stage, self._stage.member_checks.served, self.cluster_id
        stage.faults.heal()
        self._restart_proxies()  # their endpoints are now all nodes
        served.clear()
        expected = dict.fromkeys(self._cluster.proxies, restored)
        stage.expect("a proxy does not find a restored cluster", lambda: served == expected)
        self._story.tell("the restored cluster restarts, and the abandoned one returns")
        self._story.count("abandoned clusters returned")
        for server in self._members:
            stage.faults.kill(server, math.inf)
        for server, (directory, options) in saved.items():
            for others in ("clients", UPLOADER):
                stage.faults.isolate(server, others, math.inf)
            server.is_stray = server.may_be_removed = True
            server.put_back(directory, options)
            server.start()
        stage.wait(ABANDONED_RUNS_S)
        if served != expected:
            self._story.fail("a proxy returns to an abandoned cluster", f"{served}, not {restored}")
        for server in saved:
            server.take_disk()
            server.is_stray = False
        stage.faults.heal()

    def _some_backup(self) -> Backup:
        operator = self._stage.operator
        count = len(operator.backups)
        if not count or (
            self._story.report.counts["recoveries: restore"] > 1 and self._random.random() < 0.5
        ):
            operator.begin(partial(operator.insist_on_backup, self._members[0].name))
            self._stage.expect("no backup can be saved", lambda: len(operator.backups) > count)
            self._stage.wait(self._random.uniform(*LOAD_S))
            return operator.backups[-1]
        return self._random.choice(operator.backups)

    def _refound(self) -> None:
        self._strike("they bootstrap a new cluster")
        self._cluster.history.facts.changes[ENABLED].append(Change(False, self._story.now, self._story.now))
        if self._stage.uploader:
            self._stage.uploader.may_meet_unrelated = True
        self._bootstrap()

    def _force(self) -> None:
        stage, former_id = self._stage, self.cluster_id
        survivor, *lost = self._random.sample(self._members, len(self._members))
        stage.faults.isolate(survivor, "nodes", seconds := self._random.choice(OUTAGE_S))
        stage.wait(seconds)
        saved = self._strike(f"{survivor.name} is forced")
        directory, options = saved[survivor]
        plain = {name: value for name, value in options.items() if name not in ("restore", "bump_revision")}
        forcing = plain | {"force_new_cluster": True, "bump_revision": None if self._bumps else 0}
        survivor.put_back(directory, forcing)
        self._start([survivor])
        stage.expect("a survivor does not start", lambda: survivor.membership)
        if survivor.membership.cluster_id == former_id:  # its last start has spent the flag
            self._story.count("recoveries: forced again")
            for again in (plain, forcing):
                survivor.kill()
                survivor.options = again
                survivor.start()
                stage.expect("a survivor does not start", lambda: survivor.membership)
        survivor.options = plain
        if len(lost) > 1 and self._random.random() < 0.5:
            self._return_stale(lost[0], *saved[lost[0]])
        if lost and self._random.random() < 0.5:
            self._add(lost[-1])

    def _return_stale(self, server: Server, directory: Path, options: dict[str, object]) -> None:
        """Let a member of the lost cluster run for a while. It has no quorum."""
        self._story.tell(f"{server.name} returns with its old data")
        server.may_be_removed = True
        server.put_back(directory, options)
        server.start()
        self._stage.wait(self._random.choice(FAULT_S))
        server.lose_data()

    def _add(self, server: Server) -> None:
        stage, members = self._stage, [*self._members, server]
        stage.expect("a forced cluster does not form", lambda: self.cluster_id)
        stage.administrator.begin(partial(stage.administrator.insist_on_member, server.name))
        stage.expect("a forced cluster takes no member", lambda: not stage.administrator.unfinished)
        listed = tuple((it.name, peer_url_of(it.name)) for it in members)
        server.options = {"initial_cluster": listed, "initial_cluster_state": "existing"}
        self._start(members, [server])
        stage.expect("an added member does not vote", lambda: set(self._voters()) == set(members))

    def _strike(self, what: str) -> dict[Server, tuple[Path, dict[str, object]]]:
        """Kill all nodes under a burst of writes and take their disks. Return those of the members, with
        their options."""
        stage, servers = self._stage, [self._cluster.servers[name] for name in self._cluster.nodes]
        for client in stage.clients.values():
            client.begin(partial(client.put, self._random.choice(KEYS)))
        stage.wait(self._random.uniform(0, 0.01))
        stage.faults.heal()
        self._story.tell(f"all nodes are lost; {what}")
        members = [it for it in servers if it.membership or it in self._members]
        views = [it.membership for it in members if it.membership]
        first = set(self._cluster.first_nodes)
        self._has_moved |= {it.name for it in self._members} != first
        self._has_moved |= any({it.name for it in view.members} != first for view in views)
        saved = {it: (it.take_disk(), it.options) for it in servers}
        stage.wait(self._random.choice(OUTAGE_S))
        return {it: saved[it] for it in members}

    def _bootstrap(self, **options: object) -> None:
        initial_members = [self._cluster.servers[name] for name in self._cluster.first_nodes]
        for server in initial_members:
            server.options = options
        self._start(initial_members)

    def _start(self, members: list[Server], started: list[Server] | None = None) -> None:
        """Start the members of the next cluster, or these nodes, with faults meanwhile."""
        self._members = members
        for server in started or members:
            server.start()
        faults, proxies = self._stage.faults, [self._cluster.servers[it] for it in self._cluster.proxies]
        for _ in range(self._random.choice(FAULTS)):
            self._stage.wait(self._random.uniform(0, self._random.choice(FAULT_AFTER_S)))
            victim, seconds = self._random.choice(members * 2 + proxies), self._random.choice(FAULT_S)
            fault = self._random.choice((faults.kill, faults.cut_power, faults.freeze, self._cut_off))
            self._story.tell(f"{victim.name}: {fault.__name__.strip('_')} for {seconds} s")
            self._story.count("faults during recoveries")
            fault(victim, seconds)

    def _cut_off(self, server: Server, seconds: float) -> None:
        self._stage.faults.isolate(server, "all", seconds)

    def _voters(self) -> list[Server]:
        """Return the voters by the leader's membership, once they all serve."""
        cluster = self._cluster
        self._stage.expect("a healed cluster has no leader", lambda: cluster.leader)
        voters = cluster.servers[cluster.leader].membership.voters
        return [cluster.servers[name] for name in cluster.nodes if cluster.servers[name].member_id in voters]

    # The verdict.

    def _judge(self, first_call: int, judged_revision: int, executed: set[Call]) -> None:
        stage, history = self._stage, self._cluster.history
        stage.expect("a recovered cluster has no leader", lambda: self.cluster_id)
        timelines, current = stage.replicas.timelines, self.cluster_id

        def have_caught_up() -> bool:
            latest = timelines[current].revisions()
            is_behind = any(watch_problem(watch, latest) for watch in history.watches if watch.caught_up)
            return not is_behind and not self._wrong_caches(current)

        stage.wait_until(have_caught_up)
        revisions = {cluster_id: it.revisions() for cluster_id, it in timelines.items()}
        inherited = {cluster_id: it.first_revision for cluster_id, it in timelines.items()}
        inherited[next(iter(timelines))] = judged_revision
        # An earlier write whose outcome is unknown may have reached a node only after the first verdict.
        unknown = [it for it in history.calls[:first_call] if it.outcome is Outcome.UNKNOWN]
        calls = [it for it in unknown if it not in executed] + history.calls[first_call:]
        stage.note(fork_problems(history, calls, revisions, inherited, current))
        stage.note(self._wrong_caches(current))

    def _wrong_caches(self, cluster_id: int) -> list[str]:
        """Describe the caches that lack the current keys, although their users may read those."""
        revisions, problems = self._stage.replicas.timelines[cluster_id].revisions(), []
        for client, prefix, cache in self._stage.known.caches:
            stored = {
                key: it.value for key, it in revisions.keys[revisions.last].items() if key.startswith(prefix)
            }
            if client.may_use(prefix.decode()) and cache.snapshot() != stored:
                problems.append(
                    f"a cache keeps lost values: {client.name} has {cache.snapshot()}, {cache.error}"
                )
        return problems
