"""Carries out the commands of a golden script: each `_do_…` method is one, its docstring the syntax."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from raftd.core.config import RaftConfig
from raftd.core.messages import Entry, EntryKind, HardState
from raftd.core.raft import Raft
from raftd.core.ready import Role
from tests.raft.scripts.stage import BOOTSTRAP, InFlight, Stage
from tests.raft.simulation.checker import Checker
from tests.raft.simulation.disk import Disk
from tests.raft.simulation.members import read_members
from tests.raft.simulation.node import MakeRaft, Node

STABILIZE_ROUNDS = 200
CAMPAIGN_TICKS = 1000


class Script:
    """One cluster under the commands of one script."""

    def __init__(self, make_raft: MakeRaft = Raft, make_disk: Callable[[], Disk] = Disk) -> None:
        self.stage = Stage()
        self._make_raft = make_raft
        self._make_disk = make_disk
        self._changes = 0
        self._commands: dict[str, Callable[[list[str]], None]] = {
            name.removeprefix("_do_").replace("_", "-"): getattr(self, name)
            for name in dir(self)
            if name.startswith("_do_")
        }

    def run(self, text: str) -> str:
        """The script with fresh traces."""
        lines: list[str] = []
        for line in text.splitlines():
            if line.startswith("> "):
                lines += [line, *self._carry_out(line[2:])]
            elif line.startswith("#") or not line.strip():
                lines.append(line)
        return "\n".join(lines) + "\n"

    def state(self) -> str:
        return "; ".join(node.state() for node in self.stage.nodes.values())

    def _carry_out(self, command: str) -> list[str]:
        self.stage.trace = []
        name, *operands = command.split()
        self._commands[name](operands)
        self.stage.settle()
        return self.stage.trace

    # Commands: the cluster.

    def _do_cluster(self, words: list[str]) -> None:
        """cluster nodes=3 [seed=…] [bootstrap=no] [down=yes] [manual=yes] [any integer field of
        RaftConfig=…] [fast_election_ticks=1:8]"""
        options = dict(word.split("=") for word in words)
        voters = tuple(range(1, int(options.pop("nodes")) + 1))
        self._seed = options.pop("seed", "script")
        bootstrap = BOOTSTRAP if options.pop("bootstrap", "yes") == "yes" else ()
        self.stage.is_manual = options.pop("manual", "no") == "yes"
        down = options.pop("down", "no") == "yes"
        self._config = replace(
            RaftConfig(node_id=1, voters=voters, heartbeat_ticks=10, election_timeout_ticks=60),
            read_members=read_members,
            **{name: _numbers(value) for name, value in options.items()},
        )
        self._checker = Checker(voters, self.stage.nodes)
        self._checker.bootstrap(bootstrap)
        for voter in voters:
            self._add_node(replace(self._config, node_id=voter), bootstrap)
            if not down:
                self.stage.nodes[voter].start()

    def _add_node(self, config: RaftConfig, bootstrap: Sequence[Entry]) -> None:
        node = Node(
            config, self._seed, self._make_raft, self._make_disk(), self._checker, self.stage, bootstrap
        )
        self.stage.nodes[config.node_id] = node

    def _do_newcomer(self, words: list[str]) -> None:
        """newcomer n4: a node with an empty disk, which can start once it has a snapshot that names it."""
        node_id = int(words[0].removeprefix("n"))
        self._add_node(replace(self._config, node_id=node_id, learners=(node_id,)), ())

    def _do_change(self, words: list[str]) -> None:
        """change n1 1,2,3+4: it appends new members, of which 4 is a learner."""
        node, payload = self._node(words[0]), words[1]
        if ":" not in payload:
            self._changes += 1
            payload = f"{self._changes}:{payload}"
        if node.change(payload.encode()) is None:
            self.stage.trace.append(f"{node} refuses")

    def _do_admit(self, words: list[str]) -> None:
        """admit n2 n4: n2 hears n4, which names a later change than n2 has applied."""
        self._node(words[0]).admit(self._node(words[1]).node_id)

    def _do_disk(self, words: list[str]) -> None:
        """disk n1 slow|fast|term=6 log=1,1,1,4: its speed, or (while down) what it holds."""
        node = self._node(words[0])
        if words[1] in ("slow", "fast"):
            (self.stage.slow.add if words[1] == "slow" else self.stage.slow.discard)(node.node_id)
            return
        options = dict(word.split("=") for word in words[1:])
        terms = [int(term) for term in options["log"].split(",")]
        node.disk.hard_state = HardState(int(options["term"]), None)
        node.disk.log[:] = [
            Entry(index, term, EntryKind.COMMANDS, b"%d.%d" % (index, term))
            for index, term in enumerate(terms, start=1)
        ]
        self._checker.given(node.disk.log)

    def _do_start(self, words: list[str]) -> None:
        """start n1|all [base]: the window of the log in memory begins after `base`."""
        for node in self._chosen(words[0]):
            node.start(int(words[1]) if len(words) > 1 else 0)

    def _do_crash(self, words: list[str]) -> None:
        """crash n1|all [synced]: a sync in flight is lost, or `synced`."""
        for node in self._chosen(words[0]):
            if words[1:] == ["synced"]:
                node.disk.sync(node.applied_index, node.digest)
            node.crash()

    def _do_trim(self, words: list[str]) -> None:
        """trim n1 5: its disk forgets the entries up to 5."""
        self._node(words[0]).disk.trim(int(words[1]))

    def _do_fetch(self, words: list[str]) -> None:
        """fetch n3 n1: n3 copies the state that n1 has on disk now."""
        self._node(words[0]).fetch(self._node(words[1]))

    def _do_install(self, words: list[str]) -> None:
        """install n3: what it has fetched takes the place of its state, unless that is as new. Its process
        ends."""
        if not self._node(words[0]).install():
            self.stage.trace.append(f"{words[0]} has come as far by itself")

    def _do_status(self, words: list[str]) -> None:
        for node in self._chosen(words[0] if words else "all"):
            if node.is_up:
                core = node.core
                log = " ".join(f"{entry.index}@{entry.term}" for entry in node.disk.log[-6:])
                self.stage.trace.append(
                    f"{node}@{core.term} {core.role.value} commit={core.commit_index} "
                    f"applied={node.applied_index} log=… {log}"
                )
            else:
                self.stage.trace.append(f"{node} down")

    # Commands: time and clients.

    def _do_tick(self, words: list[str]) -> None:
        """tick n1|all 5 [singly]"""
        ticks = int(words[1])
        for node in self._chosen(words[0]):
            for _ in range(ticks if words[2:] == ["singly"] else 1):
                node.tick(1 if words[2:] == ["singly"] else ticks)

    def _do_campaign(self, words: list[str]) -> None:
        """campaign n1: only its clock runs, until it acts on its election timeout."""
        node = self._node(words[0])
        ticks = 0
        while node.core.role is Role.FOLLOWER:
            node.tick(due := node.core.ticks_until_due())
            ticks += due
            assert ticks < CAMPAIGN_TICKS, f"{node} never campaigns"

    def _do_elect(self, words: list[str]) -> None:
        """elect n1: a campaign and all that follows, without its trace (election.txt shows it)."""
        self._do_campaign(words)
        self.stage.settle()
        self._do_stabilize([])
        self.stage.trace.clear()
        assert self._node(words[0]).core.role is Role.LEADER, f"{words[0]} was not elected"

    def _do_propose(self, words: list[str]) -> None:
        """propose n1 x y z"""
        node = self._node(words[0])
        for word in words[1:]:
            if node.propose(word.encode()) is None:
                self.stage.trace.append(f"{node} refuses {word}")

    def _do_read(self, words: list[str]) -> None:
        """read n1 7: a linearizable read, named 7"""
        self._node(words[0]).read(int(words[1]))

    def _do_transfer(self, words: list[str]) -> None:
        """transfer n1 [n2]"""
        node = self._node(words[0])
        if not node.transfer(self._node(words[1]).node_id if len(words) > 1 else None):
            self.stage.trace.append(f"{node} refuses")

    # Commands: the network.

    def _do_deliver(self, words: list[str]) -> None:
        """deliver (all that is in flight) | n1 n2 (that link) | n2 (to it) | m7 …; keep: leave copies in
        flight"""
        keep = "keep" in words or self.stage.is_manual
        for item in self._select([word for word in words if word != "keep"]):
            if not keep and item in self.stage.flight:
                self.stage.flight.remove(item)
            self.stage.deliver(item)

    def _do_drop(self, words: list[str]) -> None:
        for item in self._select(words):
            self.stage.flight.remove(item)

    def _do_stabilize(self, _words: list[str]) -> None:
        """Delivers everything, and what that causes, until nothing is in flight."""
        for _ in range(STABILIZE_ROUNDS):
            if not self.stage.flight:
                return
            self._do_deliver([])
        raise AssertionError("the cluster does not come to rest")

    def _do_partition(self, words: list[str]) -> None:
        """partition n1 | n2 n3: no message passes between the groups; what is in flight is lost."""
        groups = [
            [self._node(word).node_id for word in group.split()] for group in " ".join(words).split("|")
        ]
        for group in groups:
            self.stage.cuts |= {
                (a, b) for a in group for other in groups if other is not group for b in other
            }
        self.stage.lose_cut()

    def _do_cut(self, words: list[str]) -> None:
        """cut n1 n2: nothing passes from n1 to n2."""
        self.stage.cuts.add((self._node(words[0]).node_id, self._node(words[1]).node_id))
        self.stage.lose_cut()

    def _do_heal(self, _words: list[str]) -> None:
        self.stage.cuts.clear()

    def _do_lose_stream(self, words: list[str]) -> None:
        """lose-stream n2 n1: n2 sees its streams with n1 break."""
        self._node(words[0]).lose_stream(self._node(words[1]).node_id)

    def _do_restore_stream(self, words: list[str]) -> None:
        """restore-stream n1 n2: n1 has a new stream to n2."""
        self._node(words[0]).restore_stream(self._node(words[1]).node_id)

    # Commands: one node's turn and disk by hand (`manual=yes`, or a slow disk).

    def _do_turn(self, words: list[str]) -> None:
        self._node(words[0]).turn()

    def _do_write(self, words: list[str]) -> None:
        self._node(words[0]).write()

    def _do_sync(self, words: list[str]) -> None:
        node = self._node(words[0])
        if not self.stage.is_manual:
            node.write()
        node.sync()

    def _do_load(self, words: list[str]) -> None:
        """load n1 n2 5: answers that LogRead."""
        node, follower, first_index = self._node(words[0]), self._node(words[1]).node_id, int(words[2])
        for load in self.stage.loads:
            if load[0] is node and load[1].follower == follower and load[1].first_index == first_index:
                self.stage.loads.remove(load)
                node.load_log(load[1])
                return
        raise AssertionError(f"{node} asked for no such entries")

    # Operands.

    def _node(self, word: str) -> Node:
        return self.stage.nodes[int(word.removeprefix("n"))]

    def _chosen(self, word: str) -> list[Node]:
        return list(self.stage.nodes.values()) if word == "all" else [self._node(word)]

    def _select(self, words: list[str]) -> list[InFlight]:
        if words and words[0].startswith("m"):
            return [item for word in words for item in self.stage.flight if f"m{item.number}" == word]
        links = [self._node(word).node_id for word in words]
        return [
            item
            for item in self.stage.flight
            if not links or (links == [item.sender, item.to] if len(links) == 2 else links == [item.to])
        ]


def _numbers(word: str) -> int | tuple[int, ...]:
    """`1:8` is a pair."""
    numbers = tuple(map(int, word.split(":")))
    return numbers if len(numbers) > 1 else numbers[0]
