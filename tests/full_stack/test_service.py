"""The rows of `tests.harness.service.table` in simulated time: each fault at a follower, at the leader and at
all."""

import re
from itertools import permutations
from random import Random, SystemRandom

import pytest

from tests.full_stack.false_alarms import SUSPICIONS
from tests.full_stack.running import simulate
from tests.full_stack.system.network import PathFault
from tests.harness.service.table import Effect, Situation, time_to_judge_s
from tests.support.seeds import SEEDS

NODES = ["n1", "n2", "n3"]
ALL_PEER_PATHS = [f"{one}{way}{other}:2380" for one, other in permutations(NODES, 2) for way in "><"]
PEER_PATHS = [path for path in ALL_PEER_PATHS if "n1" in path]
CLIENT_PATHS = [f"{source}{way}n1:2379" for source in ("p1", "root-at-p1") for way in "><"]
PATHS = [*PEER_PATHS, *CLIENT_PATHS]
OUTBOUND = [path for path in PATHS if path.startswith("n1>") or "<n1" in path]


def broken(paths, fault):
    return [f"finds the path {path} {fault} for {{}} s" for path in paths]


SLOW_COMMIT = "takes 900 ms for a sync for 1 s"
FAULTS = {
    "full disk": (Effect.FULL_DISK, ["has a full disk for {} s"]),
    "slow disk": (Effect.SLOW_DISK, ["takes 1200 ms for a sync for {} s"]),
    "hung disk": (Effect.SLOW_DISK, ["has a disk that hangs for {} s"]),
    "no name server": (Effect.SLOW_DISK, ["has no name server for {} s", SLOW_COMMIT]),
    "slow name server": (Effect.SLOW_DISK, ["has a name server that takes 2000 ms for {} s", SLOW_COMMIT]),
    "dead": (Effect.SILENT, ["loses power for {} s"]),
    "frozen": (Effect.SILENT, ["freezes for {} s"]),
}
FAULTS_OF_ONE = {
    "stuck flush": (Effect.LAG, ["runs store-flush 6000 ms late for {} s"]),
    "failing duty": (Effect.OUT, ["has duties that fail for {} s"]),
    "rolled back": (Effect.OUT, ["is rolled back to that copy"]),
    "cloned": (Effect.OUT, ["has a clone from that copy for {} s"]),
    "not heard": (Effect.OUT, ["is not heard by nodes for {} s"]),
    "not hearing": (Effect.OUT, ["does not hear nodes for {} s"]),
    "thin path": (Effect.LAG, broken(["n2>n1:2380", "n3>n1:2380"], "trickling")),
    "MTU among peers": (Effect.OUT, broken(PEER_PATHS, "small-only")),
    "closed client port": (Effect.SILENT, broken(CLIENT_PATHS, "cut")),
    "MTU everywhere": (Effect.SILENT, broken(PATHS, "small-only")),
    "MTU towards clients": (Effect.SILENT, broken(CLIENT_PATHS, "small-only")),
    "outbound MTU": (Effect.SILENT, broken(OUTBOUND, "small-only")),
    "inbound MTU": (Effect.SILENT, broken([it for it in PATHS if it not in OUTBOUND], "small-only")),
    "all ports closed": (Effect.SILENT, broken([it for it in PATHS if ">n1" in it], "cut")),
}
ROWS = [
    *((fault, "all") for fault in FAULTS),
    *((fault, target) for fault in FAULTS | FAULTS_OF_ONE for target in ("leader", "follower")),
]
LEFT_TO_CAMPAIGNS = re.compile(r"(server|frozen)-(leader|follower)|(bound MTU|clients|everywhere)-follower")
"""Each row takes some seconds, and these are much like others."""


def replay(tmp_path, *lines):
    (tmp_path / "story").write_text("\n".join(lines))
    return simulate("--replay", tmp_path / "story", "--log")


def demand_service(tmp_path, target, effect, faults, *heading, later=(), seconds=None):
    """Fail unless the table holds, and return the story of the time in which it was checked."""
    struck = "nodes" if target == "all" else "n1"
    seconds = seconds or time_to_judge_s(Situation(effect, frozenset(["n1"]), False, True), NODES)
    story = replay(
        tmp_path,
        *(*heading, "set proxies 1", "set RENEWAL_WINDOW_MS 1000"),
        f"0 administrator lets {'n3' if target == 'follower' else 'n1'} lead",
        "0.5 n1 has its disk copied",
        f"0.5 root-at-p1 demands service while {struck} is {effect.name} for {seconds} s",
        *(f"2 {struck} {fault.format(seconds)}" for fault in faults),
        *later,
        f"{2 + seconds} root-at-p1 reads a",
    )
    checked, table, _ = story.partition("demands service")[2].partition("the longest waits")
    assert table
    return checked


@pytest.mark.sample("slow disk-all", "thin path-follower")
@pytest.mark.parametrize(
    ("fault", "target"),
    [
        pytest.param(*it, marks=[pytest.mark.campaign] if LEFT_TO_CAMPAIGNS.search("-".join(it)) else [])
        for it in ROWS
    ],
)
def test_calls_are_served(tmp_path, fault, target):
    effect, faults = (FAULTS | FAULTS_OF_ONE)[fault]
    heading = ["set MAX_UNFLUSHED_ROWS 20"] if fault == "stuck flush" else []
    story = demand_service(tmp_path, target, effect, faults, *heading)
    if target == "all" and effect is not Effect.SILENT:
        assert not re.search("role changed|standing aside", story)


SMALL_STORED_REPLIES = "set max_kept_result_bytes 1000"
"""The slow writes then need no large values, which are costly to simulate."""
BURST = [f"{2.2 + number / 10} plain-at-n2 puts a with 70 KiB" for number in range(3)]
MILD = {
    "thin link": ("follower", broken(["n3>n1:2380", "n1<n3:2380"], "thin"), BURST),
    "distant link": ("follower", broken(PEER_PATHS, "slow"), BURST),
    "slow uplink": ("leader", broken([f"root-at-p1>{node}:2379" for node in NODES], "trickling"), []),
    "long sync of a follower": ("follower", ["has a disk that hangs for 2 s"], []),
    "long sync of the leader": ("leader", ["has a disk that hangs for 2 s"], []),
}


@pytest.mark.slow
@pytest.mark.parametrize("row", MILD)
def test_a_mild_fault_fails_no_call(tmp_path, row):
    target, faults, later = MILD[row]
    demand_service(tmp_path, target, Effect.MILD, faults, SMALL_STORED_REPLIES, later=later)


@pytest.mark.slow
def test_leases_expire_once_the_leader_stops_changing(tmp_path):
    """Each term is too short for a lease to expire in it."""
    handovers = [f"{2 + 1.4 * turn:.1f} administrator lets {NODES[(turn + 1) % 3]} lead" for turn in range(5)]
    story = demand_service(tmp_path, "leader", Effect.MILD, [], SMALL_STORED_REPLIES, later=handovers)
    assert story.index("leases expired") > story.rindex("leads in term")


def demand_with_false_alarms(tmp_path, suspicions, seed):
    """Slower disks and links leave calls in flight for long enough to be struck. The answers to the other
    clients are checked as in any history."""
    random, seconds = Random(seed), 6
    calls = ["puts a", "reads a..z", "reads a without asking the leader", "watches a..z", "deletes a"]
    later = [f"2 nodes takes 40 ms for a sync for {seconds} s"] + [
        f"{2 + number / 8} plain-at-{random.choice(['n1', 'n2', 'p1'])} {random.choice(calls)}"
        for number in range(8 * seconds)
    ]
    faults = [
        f"spreads the false alarms {','.join(suspicions)} for {{}} s",
        "has up to 20 ms to all for {} s",
    ]
    heading = f"seed {seed}", f"set users {seed % 2}", SMALL_STORED_REPLIES
    story = demand_service(tmp_path, "leader", Effect.MILD, faults, *heading, later=later, seconds=seconds)
    assert "false alarm:" in story


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_false_alarms_fail_no_call(tmp_path, seed):
    demand_with_false_alarms(tmp_path, SUSPICIONS, seed)


@pytest.mark.campaign
@pytest.mark.parametrize("suspicions", [*SUSPICIONS, ",".join(SUSPICIONS)])
def test_new_false_alarms_fail_no_call(tmp_path, suspicions):
    for _ in range(5):
        demand_with_false_alarms(tmp_path, [suspicions], SystemRandom().randrange(SEEDS))


def demand_with_drawn_paths(tmp_path, seed):
    random = Random(seed)
    names = [kind.value for kind in PathFault if kind not in (PathFault.THIN, PathFault.TRICKLING)]
    kinds = random.sample(names, random.randint(1, len(names)))
    paths = random.sample(PATHS, random.randint(1, len(PATHS)))
    faults = [fault for path in paths for fault in broken([path], random.choice(kinds))]
    target = random.choice(["leader", "leader", "follower"])
    demand_service(tmp_path, target, Effect.SILENT, faults, f"seed {seed}")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_calls_are_served_whichever_paths_of_one_member_fail(tmp_path, seed):
    demand_with_drawn_paths(tmp_path, seed)


@pytest.mark.campaign
def test_calls_are_served_with_new_broken_paths(tmp_path):
    for _ in range(50):
        demand_with_drawn_paths(tmp_path, SystemRandom().randrange(SEEDS))


@pytest.mark.slow
def test_disks_that_are_all_at_their_limit_make_nobody_sick(tmp_path):
    """Each in turn stalls for longer than the others, as when it flushes."""
    steps = [
        f"{2 + 3 * turn} {node} takes {600 if node == NODES[turn % 3] else 300} ms for a sync for 2.99 s"
        for turn in range(4)
        for node in NODES
    ]
    story = demand_service(tmp_path, "all", Effect.SLOW_DISK, [], later=steps, seconds=12)
    assert not re.search("role changed|is sick", story)


@pytest.mark.slow
@pytest.mark.parametrize("last", ["n1", "n2"], ids=["leader", "follower"])
def test_the_last_member_to_regain_space_stays_in_rotation(tmp_path, last):
    faults = [f"1 {node} has a full disk for {4.8 if node == last else 4} s" for node in NODES]
    story = replay(tmp_path, "0 administrator lets n1 lead", *faults, "8 plain-at-p1 reads a")
    during = story.partition("has a full disk")[2].partition("plain-at-p1 reads a")[0]
    assert during.count("is healthy again") == len(NODES)
    assert not re.search("role changed|standing aside", during)


@pytest.mark.slow
def test_a_wrong_mtu_at_all_members_is_named_and_causes_no_election(tmp_path):
    faults = [f"1 n1 {fault.format(9)}" for fault in broken(ALL_PEER_PATHS, "small-only")]
    story = replay(tmp_path, *faults, "2 plain-at-p1 puts a with 10 KiB", "12 plain-at-p1 reads a")
    during = story.partition("puts a with 10 KiB")[2].partition("plain-at-p1 reads a")[0]
    assert "carries heartbeats but not its other traffic" in during
    assert not re.search("role changed|standing aside", during)


@pytest.mark.slow
@pytest.mark.parametrize("client", ["plain-at-p1", "plain-at-n2"])
def test_a_large_value_on_thin_links_makes_nobody_sick(tmp_path, client):
    faults = [f"1 n1 {fault.format(7)}" for fault in broken(PEER_PATHS, "thin")]
    steps = f"1.5 {client} puts a with 70 KiB", "8 plain-at-p1 reads a"
    story = replay(tmp_path, "0 administrator lets n1 lead", *faults, *steps)
    during = story.partition("puts a with")[2].partition("8.000 plain-at-p1 reads a")[0]
    assert re.search(r"PutRequest.* → revision", during)
    assert not re.search("role changed|is sick", during)
