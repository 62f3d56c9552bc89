"""The end of a history: a bare majority must serve; then all faults are healed, the cluster must settle,
and the history is checked."""

import math
from functools import partial
from pathlib import Path

from tests.full_stack.addresses import ROOT_CLIENT, ROOT_WORKER, UPLOADER
from tests.full_stack.clients import Client
from tests.full_stack.recoveries import Recoveries
from tests.full_stack.stage import Stage
from tests.harness.histories.check import Verdict, check
from tests.harness.histories.revisions import Revisions
from tests.harness.histories.watches import watch_problem

LAST_STEP_S = 0.3
"""The time that the last step has before the healing."""
LEASES_WAITED_SHARE = 0.15
"""This share of the histories waits for the last leases to expire. The others jump ahead in cluster time."""


def end(stage: Stage) -> None:
    """Raises Failed, or notes a problem."""
    stage.wait(LAST_STEP_S)
    stage.faults.heal()
    stage.expect("a demand never ends", lambda: not any(it.is_demanding for it in stage.clients.values()))
    stage.expect("a node without data is not replaced", lambda: stage.faults.lost_disks.are_replaced)
    _finish_declarations(stage)
    if stage.operator.has_raised_alarm:
        _check_health(stage)
        stage.operator.begin(stage.operator.await_no_alarms)
        stage.finish_steps("an alarm cannot be cleared")
    if stage.cluster.has_moves:
        _check_reach(stage)
    late_clients = _serve_by_majority(stage)
    stage.story.tell("all is healed")
    stage.faults.heal()
    if stage.known.observed:
        stage.client(ROOT_CLIENT).begin(stage.client(ROOT_CLIENT).lead_until_observed)
        stage.finish_steps("an observer is silent")
    if stage.known.ledger.outcomes:
        stage.client(ROOT_WORKER).begin(stage.client(ROOT_WORKER).drain_queue)
        stage.finish_steps("a job is never finished")
    if stage.cluster.world.random("ending").random() > LEASES_WAITED_SHARE:
        stage.time.jump(hours=0.01)
    stage.administrator.begin(stage.administrator.await_no_leases)
    stage.finish_steps("a lease does not expire")
    if stage.wait_until(partial(_have_watches_ended, stage)):
        for client in late_clients:
            client.begin(client.insist_on_permitted_key)
        stage.finish_steps("a permitted call fails forever")
        stage.administrator.begin(stage.administrator.await_equal_tables)
        stage.finish_steps("the replicas do not become equal")
        if stage.story.report.counts["health reports"]:
            _check_health(stage)
        stage.wait_until(partial(_have_watches_ended, stage))
    verdict = _judge(stage)
    if stage.image and not stage.story.report.problem:
        _roll_back(stage, *stage.image)
    count = stage.cluster.recoveries or min(1, len(stage.operator.backups))
    if count and not stage.story.report.problem:
        Recoveries(stage).run(count, verdict.executed)
    if stage.uploader and not stage.story.report.problem:
        _check_backup(stage)


def _finish_declarations(stage: Stage) -> None:
    """Give each declaration its own time, and clear the alarms that it may be waiting for."""
    administrator, operator = stage.administrator, stage.operator
    while administrator.is_declaring:
        before = administrator.reached
        stage.expect("a healed cluster does not serve", lambda: not operator.unfinished)
        if operator.has_raised_alarm:
            operator.begin(operator.await_no_alarms)
        stage.expect(
            "a declaration is not reached",
            lambda before=before: administrator.reached > before or not administrator.is_declaring,
        )


def _roll_back(stage: Stage, member_id: int, image: Path) -> None:
    """If the first member's cluster has grown, start it twice from its image, and then from its disk again.
    No client reaches it: until a member has, it cannot know that its answers are wrong."""
    server, story = stage.cluster.servers["n1"], stage.story
    if server.member_id != member_id or len(server.membership.voters) == 1:
        return
    story.tell("n1 is rolled back")
    story.count("rollbacks")
    disk, options, may_be_removed = server.take_disk(), server.options, server.may_be_removed
    for others in ("clients", "proxies", UPLOADER):
        stage.faults.isolate(server, others, math.inf)
    server.is_stray = server.may_be_removed = True
    server.put_back(image, options)
    server.start()
    stage.expect("a member that was rolled back keeps serving", lambda: not server.runs)
    stage.faults.isolate(server, "nodes", math.inf)
    server.start()
    stage.expect("a member that was rolled back serves after a restart", lambda: not server.runs)
    server.is_stray, server.may_be_removed = False, may_be_removed
    server.put_back(disk, options)
    server.start()
    stage.faults.heal()
    stage.expect("a member does not return", lambda: server.membership and stage.cluster.leader)


def _check_backup(stage: Stage) -> None:
    stage.expect("a healed cluster has no leader", lambda: stage.cluster.leader)
    cluster_id = stage.cluster.servers[stage.cluster.leader].membership.cluster_id
    timelines = stage.replicas.timelines
    stage.uploader.begin(partial(stage.uploader.check, cluster_id, lambda it: timelines[it].revisions()))
    stage.finish_steps("a continuous backup does not catch up")


def _check_reach(stage: Stage) -> None:
    servers, proxies = stage.cluster.servers, stage.cluster.proxies
    voters = set(_voters(stage))
    stage.expect(
        "a proxy does not follow a node", lambda: all(voters <= servers[it].reached for it in proxies)
    )


def _check_health(stage: Stage) -> None:
    stage.finish_steps("a healed cluster does not serve")
    stage.operator.begin(partial(stage.operator.await_true_health, _voters(stage)))
    stage.finish_steps("a reported health stays wrong")


def _serve_by_majority(stage: Stage) -> list[Client]:
    """Return the clients that are to call later: a new token must not be what revives their watches."""
    cluster = stage.cluster
    voters = _voters(stage)
    lost = cluster.world.random("minority").sample(voters, max(0, len(voters) - 1) // 2)
    stage.story.tell(f"a majority is healed; cut off: {', '.join(lost) or 'nobody'}")
    is_probed = stage.story.report.counts["health reports"]
    for name in lost:
        stage.faults.isolate(cluster.servers[name], "nodes" if is_probed else "all", math.inf)
    if lost and is_probed:
        stage.operator.begin(partial(stage.operator.await_shown_unhealthy, lost[0]))
        stage.expect("a node that is cut off is shown as healthy", lambda: not stage.operator.unfinished)
    watching = {watch.client for watch in cluster.history.watches if watch.caught_up and cluster.has_users}
    stage.client(ROOT_CLIENT)
    for name, client in stage.clients.items():
        if name not in watching:
            client.begin(client.insist_on_permitted_key)
    stage.finish_steps("a majority does not serve")
    return [client for name, client in stage.clients.items() if name in watching]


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


def _judge(stage: Stage) -> Verdict:
    events = stage.replicas.events()
    stage.known.history.lags = list(stage.lags.recorded())
    verdict = check(stage.known.history, events)
    stage.story.count("writes done without an answer", verdict.unanswered_writes)
    stage.note(verdict.problems)
    if stage.known.ledger.outcomes:
        stage.note(stage.known.ledger.problems())
    for key, lease in {event.kv.key: event.kv.lease for event in events}.items():
        if lease:
            stage.story.fail("a key outlives all leases", f"{key!r} of lease {lease}")
    return verdict
