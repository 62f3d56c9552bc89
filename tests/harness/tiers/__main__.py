"""The command line, which `tests.harness.tiers` describes."""

import argparse
import os
import shlex
import sys
from pathlib import Path

from tests.harness.tiers import steps
from tests.harness.tiers.changes import called_for, changed_paths
from tests.harness.tiers.runner import run
from tests.support.needs import reason_to_skip

PASSES = Path("build/passed")
INTERRUPTED = 130


def check(since: str) -> bool:
    paths = [f"tests/{name}" for name in called_for(changed_paths(since))]
    if not paths:
        print(f"No change since {since} calls for further tests; SINCE=COMMIT names another commit.")
        return run(steps.FIRST)
    arguments = f"ARGS={shlex.join(paths)} {os.environ.get('ARGS', '')}"
    return run({**steps.FIRST, "changes": ("test", "PART=further", arguments)})


def run_all(names: list[str]) -> bool:
    if unknown := set(names) - steps.ALL.keys():
        sys.exit(f"there is no step {', '.join(sorted(unknown))}; choose from {', '.join(steps.ALL)}")
    chosen = {name: steps.ALL[name] for name in names or steps.ALL}
    if not names and (reason := reason_to_skip("image")):
        print(f"The step `image` is left out: {reason}")
        del chosen["image"]
    # An unpacked source archive has no git to list its files.
    return run(chosen, PASSES if Path(".git").exists() else None)


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.tiers")
    tiers = parser.add_subparsers(dest="tier", required=True)
    tiers.add_parser("check").add_argument("--since", default="HEAD", metavar="COMMIT")
    tiers.add_parser("ci")
    tiers.add_parser("all").add_argument("steps", nargs="*", metavar="STEP")
    options = parser.parse_args()
    if options.tier == "check":
        return check(options.since)
    return run(steps.CI) if options.tier == "ci" else run_all(options.steps)


if __name__ == "__main__":
    try:
        sys.exit(not main())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
