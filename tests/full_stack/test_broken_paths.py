"""A broken path is no worse than a dead member: whichever paths that touch n1 fail, in whichever way, clients
are held to the bounds of `tests.full_stack.demands`."""

import re
from random import Random, SystemRandom

import pytest

from tests.full_stack.running import simulate
from tests.full_stack.system.network import Trouble
from tests.support.seeds import SEEDS

PEER_PATHS = [
    f"{source}{direction}{target}:2380"
    for other in ("n2", "n3")
    for source, target in (("n1", other), (other, "n1"))
    for direction in "><"
]
CLIENT_PATHS = [f"{source}{direction}n1:2379" for source in ("p1", "clientctl-at-n1") for direction in "><"]
PATHS = [*PEER_PATHS, *CLIENT_PATHS]
OUTBOUND = [path for path in PATHS if path.startswith("n1>") or "<n1" in path]
TYPICAL = {
    "MTU among peers": dict.fromkeys(PEER_PATHS, "small-only"),
    "closed client port": dict.fromkeys(CLIENT_PATHS, "cut"),
    "MTU everywhere": dict.fromkeys(PATHS, "small-only"),
    "MTU towards clients": dict.fromkeys(CLIENT_PATHS, "small-only"),
    "outbound MTU": dict.fromkeys(OUTBOUND, "small-only"),
    "inbound MTU": {path: "small-only" for path in PATHS if path not in OUTBOUND},
    "all ports closed": {path: "cut" for path in PATHS if ">n1" in path},
}
STORY = """
seed {seed}
set proxies 1
0.0 administrator lets {leader} lead
0.5 clientctl-at-n1 demands service for 13 s
0.5 plain-at-p1 demands service for 13 s
{faults}
15.5 plain-at-p1 reads a
"""


def replay(tmp_path, leader: str, troubles: dict[str, str], seed: int = 0, *flags: str) -> str:
    faults = "\n".join(f"1.5 n1 finds the path {path} {it} for 14 s" for path, it in troubles.items())
    (tmp_path / "story").write_text(STORY.format(seed=seed, leader=leader, faults=faults))
    return simulate("--replay", tmp_path / "story", *flags)


def replay_drawn(tmp_path, seed: int) -> str:
    random = Random(seed)
    kinds = random.sample([it.value for it in Trouble], random.randint(1, len(Trouble)))
    paths = random.sample(PATHS, random.randint(1, len(PATHS)))
    return replay(
        tmp_path, random.choice(["n1", "n1", "n3"]), {it: random.choice(kinds) for it in paths}, seed
    )


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("fault", TYPICAL)
@pytest.mark.parametrize("leader", ["n1", "n3"], ids=["leader", "follower"])
def test_all_calls_go_on(tmp_path, leader, fault):
    assert replay(tmp_path, leader, TYPICAL[fault]).count("the longest wait") == 16


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("seed", range(8))
def test_all_calls_go_on_with_drawn_faults(tmp_path, seed):
    assert replay_drawn(tmp_path, seed).count("the longest wait") == 16


@pytest.mark.campaign
def test_all_calls_go_on_with_new_faults(tmp_path):
    for _ in range(50):
        assert replay_drawn(tmp_path, SystemRandom().randrange(SEEDS)).count("the longest wait") == 16


@pytest.mark.slow
def test_a_fault_that_all_members_share_causes_no_election(tmp_path):
    nodes = ("n1", "n2", "n3")
    paths = [f"{one}{way}{other}:2380" for one in nodes for other in nodes if one != other for way in "><"]
    faults = "\n".join(f"1 n1 finds the path {path} small-only for 9 s" for path in paths)
    (tmp_path / "story").write_text(f"{faults}\n2 plain-at-p1 puts a with 10 KiB\n12 plain-at-p1 reads a")
    story = simulate("--replay", tmp_path / "story", "--log")
    after = story.partition("puts a with 10 KiB")[2].partition("plain-at-p1 reads a")[0]
    assert "this member is sick" in after
    assert "role changed" not in after
    assert "standing aside" not in after


@pytest.mark.slow
def test_a_large_value_on_thin_links_makes_nobody_sick(tmp_path):
    faults = "\n".join(f"1 n1 finds the path {path} thin for 4 s" for path in PEER_PATHS)
    steps = "1.5 plain-at-p1 puts a with 120 KiB\n5 plain-at-p1 reads a"
    (tmp_path / "story").write_text(f"0 administrator lets n1 lead\n{faults}\n{steps}")
    story = simulate("--replay", tmp_path / "story", "--log").partition("5.000 plain-at-p1 reads a")[0]
    assert re.search(r"PutRequest.* → revision", story)
    assert "is sick" not in story
