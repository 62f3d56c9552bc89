"""Random sequences of writes, restores, undos, deliveries, dead nodes, lost disks and interruptions.

The planner and the steps on the nodes are real. The cluster is a model: a node's files name a lineage, which
is bootstrapped once all its nodes run, and serves while a majority does. The checks read only the plan's
words.
"""

import re
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.restore.planning import earlier_copies, needs_snapshot
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.machines.system_python import restorer
from clientctl.tools.members.cluster_status import ClusterStatus
from raftd.shared.pb.table_pb2 import ServerReport
from tests.unit.clientctl.machines.observations import NODES, plan
from tests.unit.clientctl.machines.restoring import FILES, SNAPSHOT, Crash, Nodes, install

REMEDIES_MAX = 5
NEVER = ("start", 99)
INTERRUPTIONS = (
    st.just(NEVER)
    | st.tuples(st.just("switch"), st.integers(0, 30))
    | st.tuples(st.sampled_from(["start", "finish"]), st.integers(0, 2))
)
"""A phase, and the number of its changes that succeed."""
RESTORES = st.tuples(st.just("restore"), st.sampled_from(["a.db", "b.db", "--undo"]), INTERRUPTIONS)
OTHERS = st.sampled_from(
    [("write",), ("deliver",), ("revive",)] * 3
    + [(it, name) for it in ("kill", "lose_disk") for name in NODES]
)
SEQUENCES = st.lists(st.booleans().flatmap(lambda it: RESTORES if it else OTHERS), min_size=3, max_size=14)


@dataclass
class Lineage:
    id: int
    members: set[str]
    is_bootstrapped: bool = False


class Cluster(Nodes):
    """Lineages are named by the titles of their snapshots."""

    def __init__(self, root):
        super().__init__(root)
        self.lineages = {"old": Lineage(1, set(NODES), True)}
        self.enabled, self.dead, self.clock = set(NODES), set(), count(10)
        self.last_served = "old"
        self.written = {"old"}
        """The lineages that have acknowledged writes."""
        self.before = {}
        """The lineage that had served last when each restore began to replace the data."""

    def held_by(self, name):
        paths = [self.root / "var/lib/raftd" / name / file for file in FILES]
        texts = [path.read_text() for path in paths if path.exists()]
        assert len(set(texts)) <= 1
        return (
            texts[0] if len(texts) == len(FILES) else None
        )  # a node refuses to start with some of its files

    def copies_on(self, names):
        paths = (path for name in names for path in self.root.glob(f"var/lib/raftd/{name}*/{FILES[0]}"))
        return {path.read_text() for path in paths}

    def running(self):
        return {name: text for name in sorted(self.enabled - self.dead) if (text := self.held_by(name))}

    def serving(self):
        found = []
        for title, lineage in self.lineages.items():
            up = lineage.members & {name for name, text in self.running().items() if text == title}
            lineage.is_bootstrapped |= up == lineage.members
            if lineage.is_bootstrapped and 2 * len(up) > len(lineage.members):
                found.append(title)
                self.last_served = title
        assert len(found) <= 1
        return next(iter(found), None)

    def cluster_id(self, text):
        return self.lineages[text].id * self.lineages[text].is_bootstrapped

    def snapshot_of(self, copies, record):
        title = f"{super().snapshot_of(copies, record)}|{record['id']}"
        self.lineages[title] = Lineage(record["id"], set(record["nodes"]))
        return title

    def serves(self, *titles):
        """True if one of these lineages serves, or what an undoing has made of it, or none."""
        return not (title := self.serving()) or not {title, title.rpartition("|")[0]}.isdisjoint(titles)

    def seen(self):
        serving, found, leader = self.serving(), ClusterStatus(), 0
        for name, title in self.running().items():
            if (lineage := self.lineages[title]).is_bootstrapped:
                ids = {member: 10 * lineage.id + NODES.index(member) for member in NODES}
                table = {"cluster_id": lineage.id, "member_id": ids[name]}
                if title == serving:
                    table["leader"] = leader = leader or ids[name]
                table["members"] = [
                    {"id": ids[it], "name": it, "peer_urls": [f"https://{it}:2380"]} for it in lineage.members
                ]
                found.add(name, [ServerReport(table=table)])
        seen = super().seen(self.dead)
        claims = {name: claim for name, claim in seen.claims.items() if name not in self.dead}
        previews = {name: Reply(stopped=[f"raftd@{name}"]) for name in claims}
        data = {path: it for path, it in seen.data.items() if path.split("/")[4][:2] not in self.dead}
        return replace(seen, cluster=found, claims=claims, previews=previews, data=data)

    def control(self, *arguments):
        self.crashing(self.enabled.discard)(arguments[-1].removeprefix("raftd@"))

    # What may happen. A command returns what it asks the operator to do.

    def write(self):
        if title := self.serving():
            self.written.add(title)

    def kill(self, name):
        self.dead = {name}

    def revive(self):
        self.dead = set()

    def lose_disk(self, name):
        for path in self.root.glob(f"var/lib/raftd/{name}*"):
            shutil.rmtree(path)

    def force(self, name):
        self.lineages["forced"], self.enabled = Lineage(next(self.clock), {name}, True), {name}
        self.fill(f"/var/lib/raftd/{name}", "forced")

    def deliver(self, *replaced):
        before, made = self.serving(), plan(self.seen(), replaced=replaced)
        if CLUSTER in made.excluded:
            return dict(made.problems)[CLUSTER]
        for name in made.names_in(Phase.REPLACE):
            self.join(name)
        self.enabled.update(made.names_in(Phase.START))
        assert self.serving() == before or not before
        if not (title := self.serving()):
            return "no leader"
        filled = [name for name, claim in self.seen().claims.items() if claim["has_data"]]
        if foreign := [name for name in filled if self.held_by(name) != title]:
            # The restore that has left the node out has printed this.
            return f"`clientctl deliver --replace {foreign[0]}`"
        for name in set(made.names_in(Phase.CHANGE_MEMBERS)) - {CLUSTER, *self.dead}:
            self.join(name)
        return ""

    def join(self, name):
        title = self.serving()
        self.fill(f"/var/lib/raftd/{name}", title)
        self.lineages[title].members.add(name)

    def restore(self, command, interruption=NEVER):
        seen, now_s, served = self.seen(), next(self.clock), self.serving()
        title = f"{command}#{now_s}"
        try:
            record, made = self.plan(seen, command, SNAPSHOT._replace(title=title), now_s)
        except InvalidSetup as refused:
            return str(refused)
        (promise,) = (step.text for step in made.steps if step.is_final)
        named = re.search(r"\S+#\d+", promise)[0]
        self.lineages.setdefault(named, Lineage(now_s, set(record["nodes"])))
        if command != "--undo" and not self.lineages[named].is_bootstrapped:
            self.before[named] = self.last_served
        expected = self.before[named] if "from before" in promise else named
        assert self.serves(expected) or served not in self.written or "will be lost" in promise
        copies = earlier_copies(seen, record) if command == "--undo" and needs_snapshot(record) else NODES
        if 2 * len(copies) < len(NODES):  # the command then warns that the copy may be outdated
            chosen = Nodes.snapshot_of(self, copies, record)
            assert self.lineages[chosen].id < self.lineages[named].id, promise
            # A node may also have the data of a restore that no other node knows, and that never served.
            if expected not in self.copies_on(record["nodes"]) or not self.lineages[chosen].is_bootstrapped:
                expected = chosen
        with suppress(Crash):
            self.run(seen, record, made, named, dict([interruption]))
            assert self.serves(expected), promise
            assert self.serving() or "no quorum" in str(made.warnings), promise
        self.changes_left = -1
        assert self.serves(served, expected), promise
        return ""

    def run(self, seen, record, made, title, changes_left):
        self.changes_left = changes_left.get("switch", -1)
        self.apply(seen, record, made, title)
        self.changes_left = changes_left.get("start", -1)
        for name in made.names_in(Phase.START):
            self.crashing(self.enabled.add)(name)
        self.changes_left = changes_left.get("finish", -1)
        self.finish(record)

    def follow_the_remedies(self):
        self.revive()
        said = [self.deliver()]
        while said[-1]:
            assert len(said) <= REMEDIES_MAX, said
            if found := re.search(r"`clientctl deliver --replace (\w+)`", said[-1]):
                said.append(self.deliver(found[1]))
            else:  # without a leader, the runbook ends with a restore too
                assert "snapshot save" not in said[-1] or self.seen().cluster.nodes
                found = re.search(r"`clientctl restore (\S+)`", said[-1])
                said.append(self.restore(found[1] if found else "last.db") or self.deliver())
        assert self.running() == dict.fromkeys(NODES, self.serving())


def play(steps, root):
    with pytest.MonkeyPatch.context() as patch:
        cluster = install(Cluster(root), patch)
        patch.setattr(restorer, "Systemd", lambda _: SimpleNamespace(control=cluster.control))
        for name, *arguments in steps:
            getattr(cluster, name)(*arguments)
            cluster.serving()
        cluster.follow_the_remedies()
    return cluster


@pytest.mark.parametrize("lost", NODES)
@pytest.mark.parametrize("interruption", [("switch", 13), ("start", 0), ("start", 2), ("finish", 0)])
@pytest.mark.parametrize("dead", [[], [("kill", "n3")]], ids=["all", "two"])
def test_an_undoing_that_has_lost_a_node_leaves_a_way_out(tmp_path, dead, interruption, lost):
    play([*dead, ("restore", "a.db"), ("restore", "--undo", interruption), ("lose_disk", lost)], tmp_path)


def test_a_node_that_a_restore_has_left_out_is_not_taken_for_its_cluster(tmp_path):
    steps = [("kill", "n3"), ("restore", "a.db", ("start", 0)), ("lose_disk", "n2"), ("revive",)]
    assert play(steps, tmp_path).serving().startswith("a.db")


def test_an_undoing_does_not_return_to_the_restored_data_of_a_forced_node(tmp_path):
    steps = [("restore", "a.db"), ("lose_disk", "n3"), ("deliver",), ("force", "n3"), ("kill", "n2")]
    assert play([*steps, ("restore", "--undo")], tmp_path).serving().startswith("old|")


@pytest.mark.parametrize("replaced", ["n2", "n3"])
def test_an_undoing_does_not_return_to_the_restored_data_of_a_new_node(tmp_path, replaced):
    restore = ("restore", "a.db", ("finish", 1))  # only n1 records its end
    steps = [restore, ("lose_disk", replaced), ("deliver",), ("kill", "n1"), ("restore", "--undo")]
    assert play(steps, tmp_path).serving().startswith("old|")


@pytest.mark.parametrize("interruption", [("finish", 0), NEVER])
def test_an_undoing_takes_the_newest_lineage_from_a_node_that_stayed_out(tmp_path, interruption):
    steps = [("kill", "n1"), ("restore", "a.db"), ("lose_disk", "n2"), ("kill", "n3")]
    steps += [("restore", "b.db", interruption), ("revive",), ("restore", "--undo")]
    assert play(steps, tmp_path).serving().startswith("a.db")


@pytest.mark.parametrize("interruption", [("finish", 0), NEVER])
def test_an_undoing_finds_the_only_copy_on_a_node_that_stayed_out(tmp_path, interruption):
    steps = [("lose_disk", "n1"), ("kill", "n3"), ("restore", "a.db", interruption), ("kill", "n2")]
    assert play([*steps, ("restore", "--undo")], tmp_path).serving().startswith("old|")


@pytest.mark.parametrize("examples", [8, pytest.param(300, marks=pytest.mark.slow)])
def test_the_data_is_what_the_plan_named_and_the_remedies_end_in_a_working_cluster(tmp_path, examples):
    @settings(max_examples=examples, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
    @example([("restore", "a.db", ("finish", 0)), ("restore", "b.db"), ("restore", "--undo")])
    @example([("restore", "a.db", ("start", 1)), ("restore", "b.db", ("switch", 10)), ("restore", "--undo")])
    @example(
        [("kill", "n1"), ("restore", "a.db"), ("kill", "n2"), ("restore", "b.db"), ("restore", "--undo")]
    )
    @given(SEQUENCES)
    def check(steps):
        play(steps, tmp_path / "root")

    check()
