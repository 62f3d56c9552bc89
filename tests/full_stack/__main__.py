"""The command line, which `tests.full_stack` describes. Status 1: a history fails or a bug is missed."""

import argparse
import json
import math
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from raftd.shared.encoding.text_files import decode_text
from tests.full_stack.bugs import BUGS
from tests.full_stack.generation import features_of, script_of
from tests.full_stack.play import play
from tests.full_stack.script import Script
from tests.full_stack.shrinking import shrink
from tests.full_stack.stage import check
from tests.full_stack.story import Report
from tests.support import arguments

Play = Callable[[Script], Report]


def _script(path: str) -> Script:
    try:
        script = Script.parse(decode_text(Path(path).read_bytes()))
        check(script)
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{error}; name a story, as --seed prints one") from None
    return script


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.full_stack")
    parser.add_argument("--seeds", type=arguments.seeds, default="0:1000", metavar="FIRST:END")
    parser.add_argument("--seconds", type=float, default=math.inf, help="begin no history after this time")
    parser.add_argument("--keep-going", action="store_true", help="list the seeds that fail, and shrink none")
    parser.add_argument("--seed", type=int, help="print the story of this seed")
    parser.add_argument("--replay", type=_script, metavar="FILE", help="print the story of this script")
    parser.add_argument("--shrink", action="store_true", help="shrink that story, if it fails")
    parser.add_argument("--log", action="store_true", help="with the servers' logs")
    bugs = parser.add_mutually_exclusive_group()
    bugs.add_argument("--bug", choices=BUGS, metavar="NAME", help="put this bug back, for --replay as well")
    bugs.add_argument("--bugs", nargs="*", metavar="NAME", help="search the seeds for these bugs, or all")
    options = parser.parse_args()
    if set(options.bugs or ()) - BUGS.keys():
        parser.error(f"--bugs takes these names: {', '.join(BUGS)}")
    return options


def _tell(script: Script, run: Play, *, shrinks: bool) -> bool:
    """Print the story. True if it has no problem."""
    report = run(script)
    if shrinks and (first := report.problem):
        report = run(shrink(script, lambda it: bool(found := run(it).problem) and found.kind == first.kind))
    print(report)
    return report.problem is None


def _campaign(seeds: range, seconds: float, run: Play, *, keeps_going: bool) -> bool:
    """Print what has happened in all histories, as JSON; or the story of the first that fails."""
    counts, end = Counter[str](), time.monotonic() + seconds
    for seed in seeds:
        report = run(script_of(seed))
        if report.problem and keeps_going:
            print(f"# seed {seed} fails: {report.problem.kind}", flush=True)
            counts["failed histories"] += 1
        elif report.problem:
            print(f"# seed {seed} fails: {report.problem.kind}. Shrunk, and ready for --replay:", flush=True)
            _tell(script_of(seed), run, shrinks=True)
            return False
        counts.update(report.counts)
        counts.update(f"histories with {feature}" for feature in features_of(seed))
        if time.monotonic() > end:
            break
    print(json.dumps(counts, indent=1, sort_keys=True))
    return not counts["failed histories"]


def _catch(bug: str, seeds: range) -> bool:
    """Print the first seed that fails with the bug, and only with it."""
    for script in map(script_of, seeds):
        if (problem := play(script, BUGS[bug].put_back).problem) and not play(script).problem:
            print(f"{bug}: seed {script.seed}: {problem.kind}", flush=True)
            return True
    print(f"{bug}: MISSED", flush=True)
    return False


def main() -> bool:
    options = _options()
    if options.bugs is not None:
        return not [bug for bug in options.bugs or BUGS if not _catch(bug, options.seeds)]
    run = partial(play, prepare=BUGS[options.bug].put_back if options.bug else tuple, with_log=options.log)
    if options.replay:
        return _tell(options.replay, run, shrinks=options.shrink)
    if options.seed is not None:
        return _tell(script_of(options.seed), run, shrinks=options.shrink)
    return _campaign(options.seeds, options.seconds, run, keeps_going=options.keep_going)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
