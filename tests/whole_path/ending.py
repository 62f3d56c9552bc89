"""The end of a history: a bare majority must serve; then all is healed, must come to rest, and is judged."""

import math
import re
from functools import partial

from tests.histories.check import check
from tests.histories.revisions import Revisions
from tests.histories.watches import watch_problem
from tests.whole_path.stage import Stage

LAST_STEP_S = 0.5
"""The time that the last step has before the healing."""
LAST_CLIENT = "plain-at-p1"
"""It calls at the end, with all who have called before."""


def end(stage: Stage) -> None:
    """Raises Failed, or notes a problem."""
    stage.wait(LAST_STEP_S)
    _serve_by_majority(stage)
    stage.story.tell("all is healed")
    stage.faults.heal()
    stage.administrator.begin(stage.administrator.await_no_leases)
    stage.finish_steps("a lease does not expire")
    stage.administrator.begin(stage.administrator.await_equal_tables)
    stage.finish_steps("the replicas do not become equal")
    stage.wait_until(partial(_have_watches_ended, stage))
    _judge(stage)


def _serve_by_majority(stage: Stage) -> None:
    cluster = stage.cluster
    stage.faults.heal()
    voters = _voters(stage)
    lost = cluster.world.random("minority").sample(voters, max(0, len(voters) - 1) // 2)
    stage.story.tell(f"a majority is healed; cut off: {', '.join(lost) or 'nobody'}")
    for name in lost:
        stage.faults.isolate(cluster.servers[name], "all", math.inf)
    stage.client(LAST_CLIENT)
    for client in stage.clients.values():
        client.begin(partial(client.insist, "b"))
    stage.finish_steps("a majority does not serve")


def _voters(stage: Stage) -> list[str]:
    """Return who votes. If that may be changing, it has to be settled first."""
    administrator = stage.administrator
    if not administrator.has_changed_members:
        return stage.cluster.nodes
    stage.story.tell("all is healed until the members are known")
    stage.expect("a healed cluster does not serve", lambda: not administrator.unfinished)
    administrator.begin(administrator.list_members)
    stage.expect("a healed cluster does not serve", lambda: not administrator.unfinished)
    servers = stage.cluster.servers
    members = administrator.members.items()
    return [name for name, member in members if not member.isLearner and not servers[name].may_be_removed]


def _have_watches_ended(stage: Stage) -> bool:
    """True if no watch lacks its last events only."""
    revisions = Revisions(stage.replicas.events())
    problems = (watch_problem(watch, revisions) for watch in stage.known.history.watches)
    return not any("never shows" in problem for problem in problems if problem)


def _judge(stage: Stage) -> None:
    events = stage.replicas.events()
    verdict = check(stage.known.history, events)
    stage.story.count("writes done without an answer", verdict.unanswered_writes)
    for problem in verdict.problems:
        wording = re.match(r"[^:,A-Z]*", problem)[0]
        stage.story.fail(re.sub(r" \S*\d\S*", " …", wording).strip(), problem)
    for key, lease in {event.kv.key: event.kv.lease for event in events}.items():
        if lease:
            stage.story.fail("a key outlives all leases", f"{key!r} of lease {lease}")
