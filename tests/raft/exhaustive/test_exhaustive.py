"""The exhaustive search of the real core: what it visits, what it may leave out, and bugs that it must find.

`make campaign` searches the larger scopes.
"""

import re
from collections.abc import Callable

import pytest

from tests.raft.exhaustive.node import Kind, Step
from tests.raft.exhaustive.scope import Scope
from tests.raft.exhaustive.search import Search
from tests.raft.exhaustive.story import story_of
from tests.raft.exhaustive.subjects import SUBJECTS
from tests.raft.simulation.bug import Bug
from tests.raft.simulation.bugs import (
    DoesNotPersistItsVote,
    TakesAHeartbeatReplyForAMatch,
    TrustsItsLogAfterARestart,
    VotesTwiceInATerm,
)

SLICE = Scope(terms=1, entries=1)
CAMPAIGN = (
    Scope(terms=1, entries=2),
    Scope(terms=1, entries=0, rounds=3),
    Scope(terms=2, entries=0),
    Scope(nodes=2, terms=1, entries=1, slow_disks=True),
)
NEAR = Scope(terms=1, entries=0, slow_disks=True)
"""Three slow disks have too many states: each answer that waits for a write may be there or not."""
NEAR_STATES, NEAR_DEPTH = 60_000, 12


def searched(scope: Scope, record_property: Callable[[str, object], None]) -> None:
    search = Search(scope)
    found = search.run()
    assert found is None, f"{found.broken}\n{story_of(found.way, search)}"
    assert search.is_complete
    record_property("search", {"scopes": 1, "states": search.states, "steps": search.steps})


def test_every_state_of_a_small_scope(record_property: Callable[[str, object], None]) -> None:
    searched(SLICE, record_property)


@pytest.mark.campaign
@pytest.mark.parametrize("scope", CAMPAIGN, ids=str)
def test_every_state_of_larger_scopes(scope: Scope, record_property: Callable[[str, object], None]) -> None:
    searched(scope, record_property)


@pytest.mark.campaign
def test_the_nearest_states_with_slow_disks(record_property: Callable[[str, object], None]) -> None:
    search = Search(NEAR, NEAR_STATES)
    found = search.run()
    assert found is None, f"{found.broken}\n{story_of(found.way, search)}"
    assert search.depth >= NEAR_DEPTH
    record_property("search", {"scopes": 1, "states": search.states, "steps": search.steps})


@pytest.mark.sample("removals")
@pytest.mark.parametrize("name", SUBJECTS)
def test_every_state_of_a_subject(name: str, record_property: Callable[[str, object], None]) -> None:
    searched(SUBJECTS[name].scope, record_property)


@pytest.mark.sample("leader-reads", "learner-reads", "learned-commits", "removals")
@pytest.mark.parametrize("name", SUBJECTS)
def test_each_subject_finds_its_bug(name: str) -> None:
    scope, bug, broken = SUBJECTS[name]
    search = Search(scope, make_raft=bug)
    found = search.run()
    assert re.match(broken, found.broken)
    assert "RequestVote" in story_of(found.way, search, bug)


def test_nothing_is_lost_by_leaving_states_out() -> None:
    """An unpruned search reaches the same node states."""
    search = Search(Scope(nodes=2, terms=1, entries=0))
    assert search.run() is None
    first = tuple(node.states.first for node in search.nodes)
    known = {(first, 0)}
    open_states = [*known]
    while open_states:
        states, sent = open_states.pop()
        for position, node in enumerate(search.nodes):
            moves = node.moves(states[position], sent)
            for move in (*moves.changes, *moves.repeats):
                after = (*states[:position], move.state, *states[position + 1 :]), sent | move.sent
                if after not in known:
                    known.add(after)
                    open_states.append(after)
    assert len(known) > search.states
    assert {states for states, _ in known} == search.combinations()


@pytest.mark.slow
def test_replies_that_are_left_out_change_nothing() -> None:
    search = Search(Scope(terms=1, entries=0))
    search.run()
    tried = 0
    for node in search.nodes:
        for state, view in enumerate(node.states.views):
            spent = search.messages.spent(node.states.node_id, view.kept_term, view.role)
            for number in range(len(search.messages.all)):
                if spent >> number & 1:
                    tried += 1
                    assert node.states.move(state, Step(Kind.DELIVER, number)) is None
    assert tried > 500


@pytest.mark.sample("VotesTwiceInATerm-")
@pytest.mark.parametrize(
    ("bug", "scope"),
    [
        (VotesTwiceInATerm, Scope()),
        (DoesNotPersistItsVote, Scope()),
        (TrustsItsLogAfterARestart, Scope(terms=2, entries=0)),
        pytest.param(TakesAHeartbeatReplyForAMatch, Scope(terms=2, entries=0), marks=pytest.mark.campaign),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_broken_core_is_found(bug: type[Bug], scope: Scope) -> None:
    """The path to the violation is a golden script, at whose end the simulation's checker finds it too."""
    search = Search(scope, make_raft=bug)
    found = search.run()
    assert found is not None
    story = story_of(found.way, search, bug)
    assert story.startswith("> cluster nodes=3 ")
    assert story.splitlines()[-1].startswith("# Violation: ")
