"""A few histories in every run, and new ones in campaigns. They fork, so they run outside of pytest."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from random import SystemRandom

import pytest

from proxyd.watch.upstream import MOVE_DELAY_MAX_S
from tests.full_stack.bugs import BUGS
from tests.full_stack.generation import script_of
from tests.full_stack.plots import SLOW_REVISION, SLOW_REVISION_FRAGMENT_BYTES
from tests.full_stack.running import simulate
from tests.full_stack.script import Script
from tests.full_stack.shrinking import shrink
from tests.full_stack.stage import check
from tests.full_stack.story import TOLD_EVENTS
from tests.support.seeds import SEEDS

STORIES = Path(__file__).parent / "stories"

Record = Callable[[str, object], None]


@pytest.mark.slow
def test_a_story_is_replayed_to_the_byte_under_another_hash_seed(tmp_path: Path) -> None:
    story = simulate("--replay", STORIES / "tour.txt", hash_seed="1")
    assert [event for event in TOLD_EVENTS if event not in story] == []
    (tmp_path / "story").write_text(story)
    assert simulate("--replay", tmp_path / "story", hash_seed="2") == story


def test_all_features_work_together() -> None:
    story = simulate("--replay", STORIES / "features.txt", hash_seed="1")
    signs = (
        "holds LOCK",
        "holds ELECTION",
        "has cached",
        "claims the tick",
        "user name is empty",
        "ALARM NOSPACE",
        "snapshot",
        "they are restored",
    )
    assert [sign for sign in signs if sign not in story] == []


def test_a_leader_hands_over_and_servers_end_within_5_s() -> None:
    story = simulate("--replay", STORIES / "stops.txt")

    def moment(event: str) -> float:
        return float(re.findall(rf"(\d+\.\d+) {event}", story)[0])

    stopped = moment("leader is stopped")
    assert stopped < moment(r"n\d leads in term 3") < moment(r"n\d has ended") < stopped + 5
    assert moment("p1 has ended") < moment("p1 is stopped") + 5


@pytest.mark.slow
def test_nodes_with_empty_disks_replace_themselves() -> None:
    story = simulate("--replay", STORIES / "lost_disks.txt", "--log")
    signs = ("has replaced an unresponsive member", "n3 is refused with its old disk", "but no quorum")
    assert [sign for sign in signs if sign not in story] == []


@pytest.mark.slow
def test_members_replace_themselves_one_at_a_time() -> None:
    replay = ("--replay", STORIES / "two_lost_disks.txt")
    assert simulate(*replay, "--log").count("has replaced an unresponsive member") == 2
    story = simulate(*replay, "--bug", "two-members-replace-themselves-at-once", status=1)
    assert "FAILED: two members are replaced at once" in story


@pytest.mark.slow
def test_the_members_follow_their_declaration() -> None:
    replay = ("--replay", STORIES / "declared_members.txt")
    story = simulate(*replay, "--log")
    assert story.count("administrator: adding n5") >= 2
    assert "n5: this member was removed: deleting its data" in story
    story = simulate(*replay, "--bug", "removed-node-keeps-its-data", status=1)
    assert "FAILED: a server has crashed" in story


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "bug", "failure"),
    [
        (
            "failed_upgrade",
            "each-apply-believes-its-own-list",
            "(a declaration is not reached|the members are not)",
        ),
        ("former_members", "former-members-found-a-cluster", "a second cluster was bootstrapped"),
        ("grown", "older-image-leads-a-cluster-of-its-own", "a member that was rolled back"),
        ("grown", "proxy-returns-to-an-abandoned-cluster", "a proxy returns to an abandoned cluster"),
        ("hung_disk", "voter-is-removed-onto-a-hung-disk", "the quorum depends on a hung disk"),
    ],
)
def test_an_unsafe_change_of_members_is_noticed(name, bug, failure):
    replay = ("--replay", STORIES / f"{name}.txt")
    simulate(*replay)
    assert re.search(f"FAILED: {failure}", simulate(*replay, "--bug", bug, status=1))


@pytest.mark.slow
def test_a_running_proxy_follows_nodes_that_move():
    story = simulate("--replay", STORIES / "moves.txt")
    assert len(re.findall(r"n\d moves to 127", story)) == 3
    assert "have swapped" in story


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 1, 30], ids=["compacted", "without previous values", "not compacted"])
def test_a_revision_that_outlasts_any_move_delay_reaches_a_proxys_watch(tmp_path, kept):
    story = tmp_path / "story"
    # The plot's own limit leaves room for random settings, which may be enough to fetch the revision twice.
    plot = SLOW_REVISION.format(back=kept).replace("within 48 s", "within 42 s")
    story.write_text(f"set fragment_bytes {SLOW_REVISION_FRAGMENT_BYTES}\n{plot}")
    arrival = re.search(r"(\S+) root-at-p1 has 14 events", simulate("--replay", story))
    assert float(arrival[1]) > 3.1 + MOVE_DELAY_MAX_S
    failed = simulate("--replay", story, "--bug", "watches-leave-in-a-revision", status=1)
    assert "FAILED: a slow revision is not delivered" in failed


@pytest.mark.slow
def test_the_only_member_keeps_its_address():
    assert "have swapped" not in simulate("--replay", STORIES / "lone_member.txt")


@pytest.mark.slow
def test_clients_and_proxies_outlive_recoveries():
    story = simulate("--replay", STORIES / "recoveries.txt")
    assert story.count("all nodes are lost") == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "bug", "failure"),
    [
        ("restart_alone", "restart-undoes-a-change-of-users", "a forbidden call succeeds"),
        ("watch_beyond_the_fork", "watch-outlives-its-history", "the watch of"),
    ],
)
def test_a_wrong_answer_after_a_recovery_is_noticed(name, bug, failure):
    replay = ("--replay", STORIES / f"{name}.txt")
    simulate(*replay)
    assert f"FAILED: {failure}" in simulate(*replay, "--bug", bug, status=1)


@pytest.mark.slow
def test_members_prune_the_links_of_long_keys_alike():
    simulate("--replay", STORIES / "long_keys.txt")


@pytest.mark.slow
def test_a_continuous_backup_survives_a_failover():
    assert "uploader: verified revision" in simulate("--replay", STORIES / "continuous_backup.txt")


@pytest.mark.slow
def test_a_continuous_backup_is_honest_about_its_accidents():
    replay = ("--replay", STORIES / "backup_accidents.txt")
    story = simulate(*replay)
    signs = (
        "has vanished",
        "No space left",
        "accepting the clock's jump",
        "of staging: backing up timeline 2",
    )
    assert [sign for sign in signs if sign not in story] == []
    story = simulate(*replay, "--bug", "uploader-trusts-its-storage", status=1)
    assert "FAILED: a reported revision cannot be restored" in story


@pytest.mark.slow
def test_all_features_together_are_deterministic() -> None:
    first, second = (simulate("--replay", STORIES / "features.txt", hash_seed=it) for it in ("1", "2"))
    assert first == second


def test_a_short_random_history(record_property: Record) -> None:
    of_three = (it for it in map(script_of, range(30)) if ("nodes", 3) in it.settings)
    seed = min(of_three, key=lambda it: it.steps[-1].at).seed
    record_property("full stack", json.loads(simulate("--seeds", f"{seed}:{seed + 1}")))


@pytest.mark.slow
def test_a_write_that_is_done_twice_is_noticed() -> None:
    story = simulate("--replay", STORIES / "lost_answer.txt", "--bug", "outcome-is-applied-twice", status=1)
    assert "FAILED: revision … has no cause" in story


@pytest.mark.slow
def test_a_holder_that_is_cut_off_knows_before_its_successor_starts() -> None:
    story = simulate("--replay", STORIES / "cut_off_holders.txt")
    assert story.count("clientctl-at-n2 holds LOCK") == story.count("expired or revoked") == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        "lock-on-a-given-lease-is-never-lost",
        "lock-without-a-block-is-never-lost",
        "holder-trusts-its-lease-for-too-long",
        "first-user-of-a-shared-lock-releases-it",
    ],
)
def test_two_holders_of_a_lock_are_noticed(bug: str) -> None:
    story = simulate("--replay", STORIES / "cut_off_holders.txt", "--bug", bug, status=1)
    assert "FAILED: two clients believe that they hold one lock" in story


@pytest.mark.slow
def test_long_leases_keep_their_age_under_faults() -> None:
    story = simulate("--replay", STORIES / "long_leases.txt")
    (late_s,) = re.findall(r"has expired (\d+) s late", story)
    assert int(late_s) <= 60


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "failure"),
    [
        ("renewal-of-a-long-lease-is-forgotten", "a long lease is cut short"),
        ("long-lease-starts-over-with-each-leader", "a long lease starts over"),
    ],
)
def test_a_long_lease_beyond_its_bounds_is_noticed(bug: str, failure: str) -> None:
    assert f"FAILED: {failure}" in simulate("--replay", STORIES / "long_leases.txt", "--bug", bug, status=1)


@pytest.mark.slow
def test_the_recipes_outlast_a_failover_and_a_partition() -> None:
    story = simulate("--replay", STORIES / "coordination.txt")
    assert [story.count(f"among the {kind}") for kind in ("updates", "jobs finished")] == [10, 5]
    assert story.count("holds a permit") == 10
    assert len(re.findall(r"attempt [23]", story)) == 2  # after the failure, and after the partition


@pytest.mark.slow
def test_the_recipes_outlast_recoveries() -> None:
    story = simulate("--replay", STORIES / "coordination_over_recoveries.txt")
    assert "worker-at-n1 gets a job after the recoveries" in story.rpartition("all nodes are lost")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "failure"),
    [
        ("update-ignores-a-conflict", "an update overwrites another"),
        ("semaphore-admits-one-too-many", "a permit is granted out of turn"),
        ("claimed-job-counts-as-free", "two clients believe"),
        ("finished-job-drops-its-writes", "a job and its result do not go together"),
    ],
)
def test_a_broken_recipe_is_noticed(bug: str, failure: str) -> None:
    assert f"FAILED: {failure}" in simulate("--replay", STORIES / "coordination.txt", "--bug", bug, status=1)


@pytest.mark.slow
def test_repairs_race_with_workers_over_a_failover() -> None:
    story = simulate("--replay", STORIES / "repairs.txt")
    assert "has removed the job" in story
    assert "has retried the job" in story


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "failure"),
    [
        ("timed-out-job-counts-as-done", "a recipe misreports its write"),
        ("running-job-is-only-withdrawn", "a removed job has run to its end"),
    ],
)
def test_a_broken_repair_is_noticed(bug: str, failure: str) -> None:
    assert f"FAILED: {failure}" in simulate("--replay", STORIES / "repairs.txt", "--bug", bug, status=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "unknown_leader",
        "unknown_leader_while_joining",
        "watch_while_enabling",
        "token_check_while_enabling",
        "token_at_lagging_node",
        "sign_in_at_restarted_node",
        "token_revoked_while_checked",
        "suspect_watch_renewed",
        "expiry_during_backup_check",
    ],
)
def test_a_story_that_once_failed(name: str) -> None:
    simulate("--replay", STORIES / f"{name}.txt")


@pytest.mark.parametrize(
    "line",
    [
        "what",
        "seed x",
        "soon leader is killed for 1 s",
        "",
        "set nodes 99\n0.1 leader is killed for 1 s",
        "set colour 1\n0.1 leader is killed for 1 s",
        "-1 leader is killed for 1 s",
        "0.1 leader is killed for -1 s",
        "0.1 leader is killed for nan s",
        "0.1 nobody is killed for 1 s",
        "0.1 leader dances",
        "0.1 leader is killed for long s",
    ],
)
def test_a_malformed_story_is_refused_before_it_is_played(line: str) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        check(Script.parse(line))


@pytest.mark.slow
def test_a_holder_notices_that_its_key_is_deleted():
    replay = ("--replay", STORIES / "deleted_key.txt")
    assert len(re.findall(r"the holder's key \S+ was deleted", simulate(*replay))) == 2
    story = simulate(*replay, "--bug", "holder-ignores-its-deleted-key", status=1)
    assert "FAILED: a holder does not notice" in story


def test_random_scripts_are_well_formed() -> None:
    for seed in range(50):
        check(script_of(seed))


def test_every_bug_can_be_seeded() -> None:
    assert all(bug.file() for bug in BUGS.values())


def test_a_script_shrinks_to_what_its_failure_needs() -> None:
    script = script_of(0)
    needed = script.steps[3::20]
    assert shrink(script, lambda it: set(needed) <= set(it.steps)) == Script(0, (), needed)


@pytest.mark.campaign
@pytest.mark.parametrize("worker", range(2))
def test_new_histories(worker: int, campaign_seconds: float, record_property: Record) -> None:
    seeds = f"{SystemRandom().randrange(SEEDS)}:{2 * SEEDS}"
    record_property("full stack", json.loads(simulate("--seeds", seeds, "--seconds", campaign_seconds)))


@pytest.mark.campaign
def test_a_new_seed_is_one_history() -> None:
    seed = SystemRandom().randrange(SEEDS)
    assert simulate("--seed", seed, "--log") == simulate("--seed", seed, "--log")


@pytest.mark.campaign
@pytest.mark.parametrize("bug", BUGS)
def test_random_histories_catch_seeded_bugs(bug: str) -> None:
    simulate("--bugs", bug)


@pytest.mark.slow
def test_a_restarted_proxy_serves_a_new_cluster_at_the_address_of_a_former_member():
    story = simulate("--replay", STORIES / "rebootstrapped_at_former_members.txt")
    assert re.search(
        r"n1 has ended.*they bootstrap a new cluster.*the proxies are restarted", story, re.DOTALL
    )


@pytest.mark.slow
def test_a_restarted_proxy_serves_an_undone_restore_at_another_node():
    story = simulate("--replay", STORIES / "undone_at_a_former_member.txt")
    assert re.search(r"n[45] is forced.*directories back.*the proxies are restarted", story, re.DOTALL)


@pytest.mark.slow
def test_another_cluster_at_the_advertised_addresses_gets_no_call():
    replay = ("--replay", STORIES / "unrelated.txt")
    simulate(*replay)
    story = simulate(*replay, "--bug", "advertised-address-is-trusted", status=1)
    assert "FAILED: a call reaches another cluster" in story


@pytest.mark.slow
def test_a_restarted_proxy_serves_a_new_cluster_without_users():
    story = simulate("--replay", STORIES / "rebootstrapped_without_users.txt")
    assert re.search(r"they bootstrap a new cluster.*the proxies are restarted", story, re.DOTALL)


@pytest.mark.slow
def test_busy_members_are_exchanged_and_return():
    assert "administrator: removing n7" in simulate("--replay", STORIES / "slow_exchange.txt", "--log")
