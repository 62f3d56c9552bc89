"""`python -m tests.raft.exhaustive`: visits all states of a small cluster.

python -m tests.raft.exhaustive --terms 1 --entries 2       empty logs, one election, two proposals
python -m tests.raft.exhaustive --logs 1,2/1/1,3 --terms 1  from given logs: the terms of each node's entries
python -m tests.raft.exhaustive --bug VotesTwiceInATerm  a broken core, and the shortest path to its fault
"""

import argparse
import re
import sys
import time

from raftd.core.raft import Raft
from tests.raft.exhaustive.scope import Scope
from tests.raft.exhaustive.search import STATES_MAX, Search
from tests.raft.exhaustive.story import story_of
from tests.raft.exhaustive.subjects import SUBJECTS
from tests.raft.simulation.bugs import BUGS
from tests.raft.simulation.disk import Disk
from tests.support.arguments import count, positive


def _logs(text: str) -> tuple[tuple[int, ...], ...]:
    if re.fullmatch(r"([1-9]\d*(,[1-9]\d*)*)?(/([1-9]\d*(,[1-9]\d*)*)?)*", text):
        logs = tuple(tuple(int(term) for term in log.split(",") if term) for log in text.split("/"))
        if all(list(log) == sorted(log) for log in logs):
            return logs
    raise argparse.ArgumentTypeError("give the rising terms of each node's entries, as in 1,2/1/1,3")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.raft.exhaustive")
    parser.add_argument("--nodes", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--terms", type=count, default=1, help="elections are held for so many")
    parser.add_argument("--entries", type=count, default=1, help="proposals in one log")
    parser.add_argument("--rounds", type=count, default=1, help="heartbeats of one leader to all")
    parser.add_argument("--slow-disks", action="store_true", help="writes end later, and a crash loses them")
    parser.add_argument("--logs", type=_logs, default=(), metavar="1,2/1/1,3", help="the disks at the start")
    parser.add_argument("--subject", choices=SUBJECTS, help="a scope of subjects.py, in place of the above")
    parser.add_argument("--states", type=positive, default=STATES_MAX, help="end after so many")
    parser.add_argument(
        "--bug",
        choices=[it.__name__ for it in BUGS],
        metavar="NAME",
        help="one of tests/raft/simulation/bugs.py",
    )
    arguments = parser.parse_args()
    if len(arguments.logs) not in (0, arguments.nodes):
        parser.error(
            f"--logs has {len(arguments.logs)} logs: give one for each of the {arguments.nodes} nodes"
        )
    return arguments


def main() -> int:
    arguments = _arguments()
    scope = Scope(
        nodes=arguments.nodes,
        terms=arguments.terms,
        entries=arguments.entries,
        rounds=arguments.rounds,
        slow_disks=arguments.slow_disks,
        logs=arguments.logs,
    )
    if arguments.subject:
        scope = SUBJECTS[arguments.subject].scope
    bugs = {bug.__name__: bug for bug in BUGS}
    make_raft, make_disk = Raft, Disk
    if arguments.bug:
        make_raft, make_disk = bugs[arguments.bug], bugs[arguments.bug].disk_class
    search = Search(scope, arguments.states, make_raft, make_disk)
    started = time.monotonic()
    found = search.run()
    print(scope)
    print(f"{search.summary()} in {time.monotonic() - started:.1f} s")
    if found is not None:
        print(found.broken)
        print(story_of(found.way, search, make_raft, make_disk), end="")
    return 1 if found is not None else 0


if __name__ == "__main__":
    sys.exit(main())
