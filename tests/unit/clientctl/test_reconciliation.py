"""A cluster's members change to a declared set, one safe step at a time."""

from dataclasses import replace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from clientctl.client import Client
from clientctl.tools.members import reconciliation
from clientctl.tools.members.reconciliation import Superseded, reconcile
from clientctl.tools.members.steps import (
    MEMBERS_MAX,
    Action,
    Blocked,
    ClusterState,
    MemberState,
    next_removal,
    next_step,
)
from raftd import config
from raftd.services.admin import cluster as cluster_service
from tests.support.nodes.growing import growing, join
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

DOWN = {"is_in_contact": False, "is_healthy": False}


def urls(names):
    return {name: f"https://{name}:2380" for name in names}


def member(name, **fields):
    return replace(MemberState(ord(name), name, (f"https://{name}:2380",)), **fields)


def at(name, host, **fields):
    return member(name, peer_urls=(f"https://{host}:2380",), **fields)


@pytest.mark.parametrize(
    ("others", "declared", "step"),
    [
        ([member("c", **DOWN)], "abc", "None"),
        ([member("c")], "abd", "adding d"),
        ([member("c", **DOWN)], "abd", "removing c"),
        ([member("c", is_voter=False)], "abd", "removing c"),
        ([member("c", is_voter=False)], "abcd", "promoting c"),
        ([replace(member("c", is_voter=False, **DOWN), name="")], "abcd", "waiting for c to catch up"),
        ([member("c", **DOWN), member("d")], "abc", "waiting for c to catch up"),
        ([member("c")], "c", "removing b"),
        ([member("c", peer_urls=("https://old:2380",))], "abc", "waiting for c to start at its new address"),
        ([member("c", peer_urls=("https://d:2380",))], "abd", "removing c"),
        ([member("c", has_alarm=True)], "ac", "waiting for the alarm on c to clear"),
        ([member("c"), member("d", has_alarm=True)], "ab", "removing d"),
        ([member("c", has_alarm=True)], "abcd", "adding d"),
        ([at("c", "old"), at("d", "c")], "abcd", "waiting for d to start at its new address"),
        ([at("c", "d"), at("d", "c", **DOWN)], "abcd", "waiting for d to start at its new address"),
        ([at("c", "old"), member("d"), at("e", "c")], "abc", "removing e"),
        ([at("c", "old"), replace(at("e", "c", is_voter=False, **DOWN), name="")], "abc", "removing 65"),
        ([member(it) for it in "cdefghijklmno"], "abz", "removing c"),
    ],
)
def test_the_next_step(others, declared, step):
    assert str(next_step(ClusterState([member("a"), member("b"), *others], "a"), urls(declared))) == step


def test_only_retired_members_are_removed_if_the_caller_names_them():
    state = ClusterState([member("a"), member("b")], "a")
    assert str(next_step(state, urls("a"), urls("b"))) == "removing b"
    with pytest.raises(Blocked, match="member b is unknown"):
        next_step(state, urls("a"), {})


def test_a_member_that_was_added_at_a_mistyped_address_is_not_unknown():
    leftover = replace(at("b", "typo", is_voter=False, expected_name="b", **DOWN), name="")
    assert str(next_step(ClusterState([member("a"), leftover], "a"), urls("ab"), {})) == "removing 62"


def test_the_rules_know_the_leaders_limit():
    assert MEMBERS_MAX == config.MAX_MEMBERS


@pytest.mark.parametrize(
    ("others", "declared", "step"),
    [
        ([member("c", **DOWN)], "abcd", "None"),
        ([member("c")], "abd", "removing c"),
        ([member("c", is_voter=False)], "ab", "removing c"),
        ([replace(member("c", is_voter=False, **DOWN), name="")], "ab", "removing 63"),
        (
            [replace(member("c", is_voter=False, **DOWN), name=""), member("d")],
            "abc",
            "waiting for c to catch up",
        ),
        ([member("c", **DOWN), member("d")], "abc", "waiting for c to catch up"),
    ],
)
def test_the_next_removal(others, declared, step):
    assert str(next_removal(ClusterState([member("a"), member("b"), *others], "a"), urls(declared))) == step


NAMES = st.sets(st.sampled_from("abcdefg"), min_size=1)


@given(NAMES, NAMES, st.sets(st.sampled_from("abcdefg"), max_size=2))
def test_no_step_costs_the_quorum_or_needless_redundancy(present, declared, down):
    down = set(sorted(down & present)[: (len(present) - 1) // 2])
    members = {name: member(name, **(DOWN if name in down else {})) for name in present}
    least = min(len(present - down), len(declared - down))
    while step := next_step(ClusterState(list(members.values()), ""), urls(sorted(declared))):
        if step.action is Action.WAIT:
            assert step.name in down & declared
            return
        if step.action is Action.REMOVE:
            assert step.name not in declared
            del members[step.name]
        else:
            members[step.name] = member(step.name, is_voter=step.action is Action.PROMOTE)
        voters = [it for it in members.values() if it.is_voter]
        assert len(members) - len(voters) <= 1
        assert sum(it.is_healthy for it in voters) >= max(len(voters) // 2 + 1, least)
    assert members.keys() == declared


@pytest.mark.slow
async def test_all_members_are_exchanged_by_calls_that_are_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 3) as members:
        nodes = {it.configuration.name: it for it in members.all}
        first = nodes.pop("n1")
        first.may_be_refused = True
        await first.put(b"key", b"value")
        declared = {name: it.configuration.peer_urls[0] for name, it in nodes.items()}
        taken = []

        def interrupt(step):
            taken.append(str(step))
            if step.action is Action.ADD:
                members.start(nodes[step.name])
            scope.cancel()

        async with Client([it.address for it in members.all]) as client:
            while True:
                with trio.CancelScope() as scope:
                    await reconcile(client, declared, timeout_s=BOUND_S, after=interrupt)
                    break
            listed = await client.member_list(endpoint=nodes["n2"].address)
        assert [it for it in taken if it.startswith("adding")] == ["adding n2", "adding n3"]
        assert sorted((it.name, it.isLearner) for it in listed.members) == [("n2", False), ("n3", False)]
        assert await nodes["n3"].get(b"key") == b"value"


async def test_a_node_that_never_starts_blocks_the_rest_and_can_be_taken_back(tmp_path, monkeypatch):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 2) as members, Client([members.all[0].address]) as client:
        kept, absent = ({it.configuration.name: it.configuration.peer_urls[0]} for it in members.all)
        await client.member_add(list(absent.values()), name="n2")
        with pytest.raises(Blocked, match="still waiting for n2 to catch up"):
            await reconcile(client, absent, timeout_s=0.3)
        await reconcile(client, kept, timeout_s=BOUND_S)
        assert [it.name for it in (await client.member_list()).members] == ["n1"]


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("only_remove", [False, True])
async def test_a_misspelled_name_removes_no_running_member(tmp_path, monkeypatch, only_remove):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with serving(tmp_path, 3) as members, Client([it.address for it in members.all]) as client:
        await reconciliation.until_healthy(client, BOUND_S)
        declared = dict(members.all[0].configuration.members)
        declared["N3"] = declared.pop("n3")
        members.all[2].may_be_refused = True
        with pytest.raises(Blocked, match="member n3 is running at the URL of N3"):
            await reconcile(client, declared, timeout_s=1, only_remove=only_remove)
        assert sorted(it.name for it in (await client.member_list()).members) == ["n1", "n2", "n3"]


def own_url(node):
    return {node.configuration.name: node.configuration.peer_urls[0]}


@pytest.mark.parametrize("only_remove", [False, True])
async def test_a_later_declaration_stops_an_earlier_one(tmp_path, monkeypatch, only_remove):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 2) as members, Client([members.all[0].address]) as client:
        first, absent = members.all

        async def apply_earlier():
            with pytest.raises(Superseded, match="declared the members n1, so this one has stopped"):
                await reconcile(client, own_url(first) | own_url(absent), timeout_s=BOUND_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(apply_earlier)
            await until(lambda: len(first.server.membership.members) == 2)
            await reconcile(client, own_url(first), timeout_s=BOUND_S, only_remove=only_remove)
        assert [it.name for it in first.server.membership.members] == ["n1"]
        assert len(first.server.membership.cluster.removed) == 1


async def test_a_step_that_was_decided_before_a_later_declaration_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 2) as members, Client([members.all[0].address]) as client:
        first, absent = members.all

        async def overrule(_step):
            await reconcile(client, own_url(first), timeout_s=BOUND_S)

        with pytest.raises(Superseded):
            await reconcile(client, own_url(first) | own_url(absent), timeout_s=BOUND_S, before=overrule)
        assert len(first.server.membership.members) == 1


async def test_a_leader_that_records_no_declaration_still_takes_the_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    monkeypatch.setattr(cluster_service, "_declaration_of", lambda _: None)
    async with growing(tmp_path, 2) as members, Client([members.all[0].address]) as client:
        first, absent = members.all
        await client.member_add(list(own_url(absent).values()))
        await reconcile(client, own_url(first), timeout_s=BOUND_S)
        assert (len(first.server.membership.members), first.server.membership.cluster.declaration) == (
            1,
            None,
        )


async def test_the_deadline_holds_while_the_members_keep_changing(monkeypatch, autojump_clock):
    async def observe(*_):
        await trio.sleep(4)
        newcomer = replace(member("b", is_voter=False, **DOWN), id=int(trio.current_time()))
        return ClusterState([member("a"), newcomer], "a")

    monkeypatch.setattr(reconciliation, "observe", observe)
    with trio.fail_after(10.1), pytest.raises(Blocked, match="after 10 s, still waiting for b"):
        await reconcile(None, urls("ab"), timeout_s=10)


@pytest.mark.slow
async def test_the_removal_of_its_only_endpoint_does_not_stop_it(tmp_path, monkeypatch):
    monkeypatch.setattr(reconciliation, "POLL_S", 0.05)
    async with growing(tmp_path, 3) as members, Client([members.all[0].address]) as client:
        first, second, third = members.all
        for node in (second, third):
            await join(members, node)
        first.may_be_refused = second.may_be_refused = True

        async def until_gone(step):
            if step.name == "n2" and first.node.raft.node_id in third.server.membership.cluster.removed:
                await first.ended.wait()

        await reconcile(client, own_url(third), timeout_s=BOUND_S, before=until_gone)
        assert [it.name for it in third.server.membership.members] == ["n3"]
