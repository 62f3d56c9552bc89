"""Every input of the rules for a node's start, against their invariants and the tables in the reference."""

from dataclasses import astuple, replace
from itertools import product

import pytest

from raftd.lifecycle.start_rules import (
    Answer,
    Conflict,
    FirstStart,
    Peers,
    RecoveryFlag,
    Step,
    answer_to_caller,
    first_step,
)
from tests.support.programs import TESTS

BOTH = (False, True)
STARTS = [FirstStart(*it) for it in product(BOTH, BOTH, RecoveryFlag, BOTH, BOTH, BOTH, Peers)]
CONFLICTS = [Conflict(*it) for it in product((False, True, None), *[BOTH] * 5)]
CONFLICTS = [it for it in CONFLICTS if it.is_recovered or not it.has_replaced_caller]


def broken_at_start(rule, start):
    step, has_snapshot = rule(start), start.is_restored or start.flag is RecoveryFlag.RESTORE
    is_allowed = start.is_state_new or start.is_restored or start.is_permitted
    if step is Step.BOOTSTRAP and (start.peers is not Peers.NO_CLUSTER or start.is_former_member):
        yield "no second cluster is bootstrapped"
    if step is Step.BOOTSTRAP and not is_allowed:
        yield "with the state existing, an empty node bootstraps nothing"
    if step is Step.BOOTSTRAP and start.flag in (RecoveryFlag.FORCE, RecoveryFlag.RESTORE_WITHOUT_FILE):
        yield "a recovery never yields an empty cluster"
    if start.lists_others and not start.is_restored and step is not Step.JOIN:
        is_own_cluster = {
            RecoveryFlag.NONE: start.peers is not Peers.NO_CLUSTER,
            RecoveryFlag.RESTORE: start.peers in (Peers.SAME_ORIGIN, Peers.RECOVERED),
        }
        if is_own_cluster.get(start.flag, start.peers is Peers.RECOVERED):
            yield "a member that has lost its volume rejoins"
    is_deliberate = has_snapshot and is_allowed and not start.is_former_member
    if is_deliberate and start.peers is Peers.OTHER_ORIGIN and step is Step.JOIN:
        yield "a deliberate restore happens or fails"


def broken_in_conflict(rule, conflict):
    answer = rule(conflict)
    may_both_serve = conflict.caller_has_leader or (conflict.is_lone and not conflict.is_recovered)
    if conflict.member_ran_here and may_both_serve and answer is Answer.KEEP_SERVING:
        yield "two clusters never keep serving"
    if not conflict.member_ran_here and not conflict.is_empty and answer is not Answer.KEEP_SERVING:
        yield "another's mistake stops no node with data"
    if conflict.member_ran_here is False and answer is not Answer.KEEP_SERVING:
        yield "a member that has never started has no effect"
    is_left_behind = conflict.has_replaced_caller or (
        conflict.is_recovered and not conflict.caller_has_leader
    )
    if is_left_behind and answer is Answer.STOP_SERVING:
        yield "a deliberate restore outranks the members that it has left behind"
    if answer is Answer.STOP_CALLER and not conflict.has_replaced_caller:
        yield "only a deliberate restore stops the caller"


def broken(check, rule, inputs):
    return {invariant for it in inputs for invariant in check(rule, it)}


def test_every_input_keeps_the_invariants():
    assert not broken(broken_at_start, first_step, STARTS)
    assert not broken(broken_in_conflict, answer_to_caller, CONFLICTS)


def test_the_invariants_catch_the_rules_of_0_4_0_and_0_5_0():
    def stops_if_lone(conflict):
        stops = conflict.is_lone and not conflict.is_recovered
        return Answer.STOP_SERVING if stops else Answer.KEEP_SERVING

    def stops_if_lone_and_empty(conflict):
        return stops_if_lone(conflict) if conflict.is_empty else Answer.KEEP_SERVING

    def knows_no_leftovers(start):
        return first_step(
            replace(start, peers=Peers.OTHER_ORIGIN) if start.peers is Peers.RECOVERED else start
        )

    assert "another's mistake stops no node with data" in broken(broken_in_conflict, stops_if_lone, CONFLICTS)
    assert broken(broken_in_conflict, stops_if_lone_and_empty, CONFLICTS) == {
        "two clusters never keep serving",
        "a member that has never started has no effect",
    }
    assert broken(broken_at_start, knows_no_leftovers, STARTS) == {
        "a member that has lost its volume rejoins"
    }


def table_under(heading):
    text = (TESTS.parent / "docs/reference/membership.md").read_text().partition(f"## {heading}\n")[2]
    lines = [line for line in text.partition("\n#")[0].splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]


WORDS = {
    True: "yes",
    False: "no",
    None: "unknown",
    RecoveryFlag.NONE: "none",
    RecoveryFlag.RESTORE: "`--restore`",
    RecoveryFlag.RESTORE_WITHOUT_FILE: "unusable",
    RecoveryFlag.FORCE: "unusable",
    Peers.NO_CLUSTER: "none",
    Peers.SAME_ORIGIN: "same origin",
    Peers.RECOVERED: "recovered",
    Peers.OTHER_ORIGIN: "other origin",
    Step.BOOTSTRAP: "bootstraps",
    Step.JOIN: "joins",
    **dict.fromkeys((Step.REFUSE_FLAG, Step.REFUSE_ALONE, Step.REFUSE_RESTORE), "exits"),
    Answer.KEEP_SERVING: "nothing",
    Answer.STOP_SERVING: "the node stops serving",
    Answer.STOP_CALLER: "the caller exits",
}


def columns_of(start):
    is_allowed = start.is_state_new or start.is_restored or start.is_permitted
    has_snapshot = start.is_restored or start.flag is RecoveryFlag.RESTORE
    return (
        start.flag,
        is_allowed and not start.is_former_member,
        start.lists_others,
        has_snapshot,
        start.peers,
    )


@pytest.mark.parametrize(
    ("heading", "rule", "inputs", "columns"),
    [
        ("A node without data", first_step, STARTS, columns_of),
        ("Two clusters at one address", answer_to_caller, CONFLICTS, astuple),
    ],
    ids=["start", "conflict"],
)
def test_the_reference_has_the_same_table(heading, rule, inputs, columns):
    rows = table_under(heading)
    for given in inputs:
        words = [WORDS[value] for value in columns(given)]
        matching = (
            result
            for *cells, result in rows
            if all(not cell or word in cell.split(" or ") for word, cell in zip(words, cells, strict=True))
        )
        assert next(matching) == WORDS[rule(given)], given
