"""Prints the path to a state as a golden script, with the trace of each step."""

from collections.abc import Callable

from raftd.core.raft import Raft
from tests.raft.exhaustive.messages import Sent
from tests.raft.exhaustive.moves import ClusterStep
from tests.raft.exhaustive.node import Kind, Step
from tests.raft.exhaustive.search import Search
from tests.raft.scripts.runner import Script
from tests.raft.scripts.stage import Stage
from tests.raft.simulation.disk import Disk
from tests.raft.simulation.node import MakeRaft


def story_of(
    way: list[ClusterStep], search: Search, make_raft: MakeRaft = Raft, make_disk: Callable[[], Disk] = Disk
) -> str:
    """The script ends where its own checker, which knows more properties, finds the fault. For a scope that
    begins with a leader, the steps are only listed."""
    if search.scope.is_led:
        return "".join(f"n{node_id}: {_in_words(step, search.messages.all)}\n" for node_id, step in way)
    script = Script(make_raft, make_disk)
    scope = search.scope
    settings = " ".join(f"{name}={ticks}" for name, ticks in scope.TICKS.items())
    commands = [f"cluster nodes={scope.nodes} bootstrap=no down=yes fast_election_ticks=1:1 {settings}"]
    for voter, terms in zip(scope.voters, scope.logs, strict=False):
        log = ",".join(map(str, terms))
        commands.append(f"disk n{voter} term={scope.first_term} log={log}")
    if scope.slow_disks:
        commands += [f"disk n{voter} slow" for voter in scope.voters]
    commands.append("start all")
    text = ""
    try:
        for command in commands:
            text += script.run(f"> {command}")
        for step in way:
            for command in _commands(step, search.messages.all, script.stage):
                text += script.run(f"> {command}")
    except AssertionError as error:
        trace = "".join(f"{line}\n" for line in script.stage.trace)
        text += f"> {command}\n{trace}# {type(error).__name__}: {error}\n"
    return text


def _in_words(step: Step, messages: list[Sent]) -> str:
    if step.kind is Kind.DELIVER:
        return f"from n{messages[step.message].sender}: {messages[step.message].message}"
    return step.kind.value + (f" to n{step.successor}" if step.successor else "")


def _commands(taken: ClusterStep, messages: list[Sent], stage: Stage) -> list[str]:
    node, step = stage.nodes[taken.node_id], taken.step
    match step.kind:
        case Kind.DELIVER:
            sender, to, message = messages[step.message]
            number = next(
                item.number
                for item in stage.flight
                if (item.sender, item.to, type(item.message), item.message)
                == (sender, to, type(message), message)
            )
            return [f"deliver m{number} keep"]
        case Kind.SLEEP:
            return [f"tick {node} {node.core.ticks_until_due()}"]
        case Kind.PROPOSE:
            return [f"propose {node} {node.core.last_index + 1}.{node.core.term}"]
        case Kind.SYNC:
            return [f"sync {node}"]
        case _:
            return [f"crash {node}", f"start {node}"]
