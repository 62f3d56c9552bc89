"""A serializable read needs no quorum, also right after a write on the same connection."""

import pytest

from tests.full_stack.running import simulate

ROUNDS = 4


def story_of(tmp_path, client: str, leader: str, *more: str) -> str:
    steps = ["set proxies 1", *more]
    for number in range(ROUNDS):
        steps.append(f"{8 * number} administrator lets {leader} lead")
        steps.append(
            f"{8 * number + 2} {client} puts a, and reads it while the other nodes are frozen for 4 s"
        )
    (tmp_path / "story").write_text("\n".join(steps))
    return simulate("--replay", tmp_path / "story")


def reads_of_own_write(story: str, client: str) -> int:
    """Count the reads that n1 answered alone, at the revision of the client's put or a later one."""
    return story.count(f"{client} has read its write without a quorum")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("link", ["0 n1 has up to 60 ms to nodes for 32 s", ""], ids=["lagging", "prompt"])
@pytest.mark.parametrize("leader", ["n3", "n1"], ids=["follower", "leader"])
def test_a_node_serves_what_it_has_acknowledged(tmp_path, leader, link):
    story = story_of(tmp_path, "plain-at-n1", leader, link)
    assert reads_of_own_write(story, "plain-at-n1") == ROUNDS


@pytest.mark.slow
def test_a_proxy_reads_at_the_member_that_has_the_write(tmp_path):
    story = story_of(tmp_path, "plain-at-p1", "n1")
    assert reads_of_own_write(story, "plain-at-p1") == ROUNDS


@pytest.mark.slow
def test_a_proxy_names_the_cause_if_no_member_has_the_write(tmp_path):
    story = story_of(tmp_path, "plain-at-p1", "n3", "0 n1 has up to 60 ms to nodes for 32 s")
    assert "lacks a revision that the connection has already seen" in story
