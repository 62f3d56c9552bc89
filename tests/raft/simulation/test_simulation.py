"""Simulated histories, their repeatability, and broken cores that they must catch.

Covers hazards 1–8, 12–14, 16–18, 20–29, 32, 35–37, 39, 42, 44, 45, 49 and 84 in the core; each history
checks the five safety properties of the paper after every step and liveness at its end.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftd.core.ready import Role
from tests.raft.scripts.runner import Script
from tests.raft.simulation.bugs import BUGS, Bug, TakesAHeartbeatReplyForAMatch
from tests.raft.simulation.campaign import HistoryFailed, run_seed, run_seeds, script

CHUNKS = (0, 1, 2, 4)
"""Some two of three have all marks. Where a change of the core takes a rare one away, choose another."""
SEEDS_PER_CHUNK = 64
STEPS = 1000
"""The number of steps of each history, before the cluster has to recover. `make campaign` runs longer ones
with new seeds."""
ROOT = Path(__file__).parents[3]


@pytest.mark.sample("0")
@pytest.mark.parametrize("chunk", CHUNKS)
def test_histories(chunk: int, record_property: Callable[[str, object], None]) -> None:
    """Each chunk sees every kind of fault (T1, T11)."""
    first_seed = chunk * SEEDS_PER_CHUNK
    tally = run_seeds(range(first_seed, first_seed + SEEDS_PER_CHUNK), STEPS)
    record_property("simulation", tally.counts())
    assert tally.histories == SEEDS_PER_CHUNK
    assert tally.steps >= SEEDS_PER_CHUNK * STEPS
    assert not tally.missing(), "these never occurred, so they were not tested"


@pytest.mark.parametrize("seeds", [2, pytest.param(12, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_same_seed_same_history(seeds: int) -> None:
    """One seed, one history, whatever order Python's hashes give to sets (hazard 33)."""
    digests = []
    for hash_seed in ("0", "1", "4242"):
        command = [sys.executable, "-m", "tests.raft.simulation", "--seeds", f"0:{seeds}", "--digest"]
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True, timeout=120
        )
        digests.append(done.stdout)
    assert len(digests[0].splitlines()) == seeds
    assert digests[0] == digests[1] == digests[2]


def test_other_seed_other_history() -> None:
    assert run_seed(1, 200).trace_hash != run_seed(2, 200).trace_hash


@pytest.mark.parametrize("seed", range(4))
def test_a_history_replays_as_a_script(seed: int) -> None:
    """A failure prints a golden script that leads to the same state."""
    simulation = run_seed(seed, 300, whole_journal=True)
    replay = Script()
    replay.run(script(simulation))
    assert replay.state() == simulation.state()


def test_a_history_with_snapshots_replays_as_a_script() -> None:
    focus = {"log_kept": 0, "fetch_max": 100, "faults": ("needless snapshot", "crash one")}
    simulation = run_seed(13, 400, node_count=3, focus=focus, whole_journal=True)
    for mark in ("logs kept by a snapshot", "logs replaced by a snapshot", "log starts sent"):
        assert simulation.marks[mark], f"choose another seed: no {mark}"
    replay = Script()
    replay.run(script(simulation))
    assert replay.state() == simulation.state()


def test_a_history_with_changes_of_the_members_replays_as_a_script() -> None:
    focus = {"change_gap": 500, "newcomers": 5, "faults": ("crash one", "depose leader")}
    simulation = run_seed(1, 600, node_count=3, focus=focus, whole_journal=True)
    for mark in ("member added", "member promoted", "member removed", "change cut by another leader"):
        assert simulation.marks[mark], f"choose another seed: no {mark}"
    replay = Script()
    replay.run(script(simulation))
    assert replay.state() == simulation.state()


def test_a_failure_says_how_to_replay_it() -> None:
    """Its seed, and its last steps as commands of a script."""
    with pytest.raises(HistoryFailed) as failure:
        run_seed(10_000, make_raft=TakesAHeartbeatReplyForAMatch)
    lines = str(failure.value).splitlines()
    assert lines[0].startswith("Violation: Match: ")
    assert any("python -m tests.raft.simulation --seed 10000 " in line for line in lines)
    assert lines[-1].startswith("> ")


@pytest.mark.sample("VotesForAStaleLog", "CountsLearnersForCommits", "NeverRepeatsALostAppend")
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_a_broken_core_is_caught(bug: type[Bug]) -> None:
    """Each bug re-introduces one bug of hazards.md; the simulation must not pass it (T10)."""
    for seed in range(bug.first_seed, bug.first_seed + bug.seeds_max):
        try:
            bug.run_seed(seed)
        except HistoryFailed:
            return
    pytest.fail(f"{bug.__name__} survived {bug.seeds_max} seeds")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("seed", [30, 54, 236])
def test_a_late_transfer_is_not_blamed_on_removed_nodes(seed: int) -> None:
    changes = {"change_gap": 300, "newcomers": 12, "client_gap": 800}
    transfers = {"faults": ("transfer",), "fault_gap": 300, "stragglers": 0.1}
    simulation = run_seed(seed, 1500, 3, focus=changes | transfers)
    assert simulation.terms_handed_over


def test_a_late_snapshot_is_not_blamed_on_removed_nodes() -> None:
    assert run_seed(250046276211299, 1500).marks["snapshots installed"]


@pytest.mark.parametrize("payloads", ["x", "x y"], ids=["as long as the new log", "longer than the new log"])
def test_an_acknowledgement_that_a_newer_leader_overtakes_commits_nothing(payloads: str) -> None:
    """In one turn, n2 takes entries from n1, and replaces them with those of n3."""
    cluster = Script()
    cluster.run(
        f"> cluster nodes=5\n> elect n1\n> propose n1 {payloads}\n> partition n1 n2 | n3 n4 n5\n"
        "> tick n4 60\n> tick n5 60\n"
    )
    stage = cluster.stage
    old_leader, follower = stage.nodes[1], stage.nodes[2]
    committed, overtaken = old_leader.core.commit_index, stage.flight
    stage.flight = []
    cluster.run("> campaign n3\n" + "> deliver\n" * 3 + "> heal\n> deliver\n")
    for item in overtaken + stage.flight:
        if item.to == follower.node_id:
            follower.receive(item.sender, item.message)
    cluster.run("> turn n2\n> deliver n2 n1\n")
    assert [entry.term for entry in follower.disk.log[committed:]] == [stage.nodes[3].core.term]
    assert old_leader.core.status().followers[0].match_index == old_leader.core.last_index
    assert old_leader.core.commit_index == committed


@pytest.mark.parametrize(
    ("setup", "members"),
    [
        pytest.param(
            "> cluster nodes=2\n> elect n1\n> newcomer n3\n> change n1 1,2+3\n> stabilize\n> fetch n3 n1\n"
            "> install n3\n> start n3\n> restore-stream n1 n3\n> stabilize\n> crash n2\n",
            b"2:1,2,3",
            id="a learner that answers is promoted",
        ),
        pytest.param(
            "> cluster nodes=4\n> elect n1\n> crash n3\n> crash n4\n",
            b"1:1,2,3",
            id="a silent voter is removed",
        ),
    ],
)
def test_check_quorum_counts_the_new_voters_before_the_change_is_written(setup: str, members: bytes) -> None:
    """The election timeout of 60 ticks ends between the change and the leader's next turn."""
    cluster = Script()
    cluster.run(setup + "> tick n1 50\n> stabilize\n")
    leader = cluster.stage.nodes[1]
    assert leader.change(members)
    leader.tick(20)
    assert leader.core.role is Role.LEADER
    leader.tick(40)
    assert leader.core.role is Role.FOLLOWER
