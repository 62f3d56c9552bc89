"""`python -m tests.e2e.torture --minutes 30`: real clusters under random faults, one seed after the other."""

import argparse
import math
import secrets
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from tests.e2e.torture.nemesis import FAULTS, MILD_FAULTS, named
from tests.e2e.torture.report import Summary
from tests.e2e.torture.run import NEEDS, Plan, interrupt_on_signals, run
from tests.harness.service.waits import printed, worse
from tests.support.needs import reason_to_skip
from tests.support.programs import LAST, installed_packages, unpack_release

MIXED_EVERY = 3
PROBLEMS_SHOWN = 20


def fault(text: str) -> str:
    try:
        named(text)
    except KeyError:
        raise argparse.ArgumentTypeError(f"the faults are {', '.join(FAULTS | MILD_FAULTS)}") from None
    return text


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="of all runs together; 0: each fault once")
    parser.add_argument("--run-minutes", type=float, default=3, help="of each run, at most")
    parser.add_argument("--nodes", type=int, choices=(3, 5), help="else 3 for odd seeds, 5 for even ones")
    parser.add_argument("--seed", type=int, default=secrets.randbits(30), help="that of the first run")
    parser.add_argument("--faults", type=fault, nargs="+", default=FAULTS, help="such as ring kill:leader")
    parser.add_argument("--rate", type=float, default=200, help="calls per second in each run, at most")
    parser.add_argument("--election-timeout", type=int, default=300, metavar="MS")
    parser.add_argument("--no-users", dest="users", action="store_false", help="leave authentication off")
    parser.add_argument(
        "--mixed",
        action=argparse.BooleanOptionalAction,
        help=f"n1 runs release {LAST}; by default for seeds that are multiples of {MIXED_EVERY}",
    )
    parser.add_argument("--side-by-side", type=int, default=1, metavar="RUNS")
    parser.add_argument("--folder", type=Path, default=Path("build/torture"))
    parser.add_argument("--service", action="store_true", help="check the table of what is served when")
    parser.add_argument("--nginx", action="store_true", help="with --service: put NGINX before the proxies")
    parser.add_argument("--load", type=Path, metavar="ETCDLOAD", help="with --service: saturate the cluster")
    parser.add_argument(
        "--control",
        nargs="?",
        const=LAST,
        metavar="RELEASE",
        help=f"with --service: compare with {LAST}, uncompiled, or with the packages in this directory",
    )
    options = parser.parse_args()
    if options.load and not options.load.is_file():
        parser.error(f"there is no {options.load}: run make build/etcdload")
    if options.minutes < 0 or min(options.rate, options.run_minutes, options.side_by_side) <= 0:
        parser.error("--rate, --run-minutes and --side-by-side must be positive, and --minutes not negative")
    if options.service and options.faults is FAULTS:
        options.faults = MILD_FAULTS | FAULTS
    if not options.service and any(name.partition(":")[0] in MILD_FAULTS for name in options.faults):
        parser.error(f"these faults need --service: {', '.join(MILD_FAULTS)}")
    return options


async def campaign(options: argparse.Namespace, summaries: list[Summary]) -> None:
    runs = max(1, math.ceil(options.minutes / options.run_minutes))
    seconds = 60 * options.minutes / runs

    async def work(seeds: Iterator[int]) -> None:
        for seed in seeds:
            nodes = options.nodes or (3 if seed % 2 else 5)
            is_mixed = seed % MIXED_EVERY == 0 if options.mixed is None else options.mixed
            # That release may crash at every start after such a fault.
            left_out = "lying-disk" if is_mixed and options.faults is FAULTS else None
            faults = tuple(it for it in options.faults if it != left_out)
            plan = Plan(
                *(seed, nodes, faults, seconds, options.rate, options.election_timeout),
                users=options.users,
                earlier=LAST if is_mixed else "",
            )
            folder = options.folder / str(seed)
            summary = await run(plan, folder)
            summaries.append(summary)
            verdict = next((f"FAILED {problem}" for problem in summary.problems), "passed")
            print(f"{plan}, {sum(summary.faults.values())} faults, {folder}: {verdict}", flush=True)

    shared_seeds = iter(range(options.seed, options.seed + runs))
    async with trio.open_nursery() as nursery:
        for _ in range(options.side_by_side):
            nursery.start_soon(work, shared_seeds)


async def observe(options: argparse.Namespace, summaries: list[Summary]) -> None:
    """Do the one run of --service, and its control."""
    plan = Plan(
        *(options.seed, options.nodes or 3, tuple(options.faults), 60 * options.minutes, 0),
        *(options.election_timeout, options.users),
        check="service",
        nginx=options.nginx,
        load=str(options.load.resolve()) if options.load else "",
    )
    summaries.append(summary := await run(plan, options.folder / "service"))
    print_findings(summary)
    if options.control:
        with tempfile.TemporaryDirectory() as scratch:
            given = Path(options.control).resolve()
            packages = str(given if given.is_dir() else unpack_release(options.control, Path(scratch)))
            control = await run(replace(plan, packages=packages, nginx=False), options.folder / "control")
            print(f"the control, {options.control}:")
            print_findings(control)
            regressions = worse(summary.waits, control.waits)
            print(f"{len(regressions)} cells are worse than in the control", *regressions, sep="\n")
            summary.problems += regressions


def print_findings(summary: Summary) -> None:
    table = [printed(summary.waits)] if summary.waits else []
    problems = summary.problems
    if len(problems) > PROBLEMS_SHOWN:
        problems = [*problems[:PROBLEMS_SHOWN], f"{len(problems) - PROBLEMS_SHOWN} more, which run.log has"]
    print(*table, *summary.remarks, *(f"FAILED {it}" for it in problems), sep="\n", flush=True)


def print_sums(summaries: Sequence[Summary]) -> None:
    counts, kinds = Counter(), Counter()
    for summary in summaries:
        counts.update(summary.counts)
        for what, count in summary.faults.items():
            kind, _ = what.split(":")
            kinds[kind] += count
    for what, count in sorted(counts.items()):
        print(f"{count:10} {what}")
    print(f"{kinds.total():10} faults of {len(kinds)} kinds:", ", ".join(f"{it} {kinds[it]}" for it in kinds))


def main() -> None:
    options = parse_options()
    if missing := [reason for reason in map(reason_to_skip, NEEDS) if reason]:
        sys.exit("\n".join(missing))
    packages = installed_packages() or Path.cwd()
    print(
        "compiled" if any(packages.glob("raftd/core/*.so")) else "plain", "programs in", packages, flush=True
    )
    interrupt_on_signals()
    summaries: list[Summary] = []
    try:
        trio.run(observe if options.service else campaign, options, summaries)
    except* KeyboardInterrupt:
        print("interrupted: the runs under way do not count")
    print_sums(summaries)
    failed = sum(bool(summary.problems) for summary in summaries)
    print(f"{len(summaries) - failed} passed, {failed} failed")
    sys.exit(bool(failed) or not summaries)


if __name__ == "__main__":
    main()
