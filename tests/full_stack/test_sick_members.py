"""A sick member is never worse than a dead one: with each ailment, clients are held to the bounds that a
dead member meets (`tests.full_stack.demands`, which has the kinds of call)."""

import pytest

from tests.full_stack.running import simulate

AILMENTS = {
    "full disk": "has a full disk for 14 s",
    "dead": "loses power for 14 s",
    "hung disk": "has a disk that hangs for 14 s",
    "slow disk": "takes 700 ms for a sync for 14 s",
    "stuck flush": "runs store-flush 14000 ms late for 14 s",
    "failing duty": "has duties that fail for 14 s",
    "rolled back": "is rolled back to that copy",
    "cloned": "has a clone from that copy for 14 s",
    "not heard": "is not heard by nodes for 14 s",
    "not hearing": "does not hear nodes for 14 s",
}
STORY = """
set proxies 1
set MAX_UNFLUSHED_ROWS 20
0.0 administrator lets {leader} lead
0.5 n1 has its disk copied
0.5 clientctl-at-n1 demands service for 13 s
0.5 plain-at-p1 demands service for 13 s
1.5 n1 {ailment}
15.5 plain-at-p1 reads a
"""


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("leader", ["n1", "n3"], ids=["leader", "follower"])
@pytest.mark.parametrize("ailment", AILMENTS)
def test_all_calls_go_on(tmp_path, ailment, leader):
    (tmp_path / "story").write_text(STORY.format(leader=leader, ailment=AILMENTS[ailment]))
    story = simulate("--replay", tmp_path / "story")
    assert story.count("the longest wait") == 16


@pytest.mark.slow
def test_disks_that_are_all_at_their_limit_make_nobody_sick(tmp_path):
    """Each in turn stalls for longer than the others, as when it flushes."""
    steps = ["set proxies 1", "0.0 administrator lets n1 lead", "0.5 plain-at-p1 demands service for 22 s"]
    for turn in range(6):
        delays_ms = {node: 600 if node == 1 + turn % 3 else 300 for node in (1, 2, 3)}
        steps += [f"{1 + 3 * turn} n{it} takes {ms} ms for a sync for 2.99 s" for it, ms in delays_ms.items()]
    (tmp_path / "story").write_text("\n".join([*steps, "23.0 plain-at-p1 reads a"]))
    story = simulate("--replay", tmp_path / "story", "--log")
    during = story.partition("demands service")[2].partition("plain-at-p1 reads a")[0]
    assert during.count("the longest wait") == 8
    assert "role changed" not in during
    assert "is sick" not in during
