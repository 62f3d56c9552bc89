"""`make mutants`. The exit status is 0 even if some survive, because many of those are harmless."""

import argparse
import re
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from random import Random

import pytest

from tests.harness.mutation.mutations import mutations_of
from tests.harness.mutation.trials import Trials
from tests.support.arguments import positive
from tests.support.temporary_files import keep_in_memory

PACKAGES = ("raftd", "proxyd", "clientctl", "bench")


def changed_lines(since):
    command = ["git", "diff", "--unified=0", "--no-prefix", "--no-color", since, "--", *PACKAGES]
    if (done := subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)).returncode:
        sys.exit(f"--since {since}: name a commit")
    lines = set()
    for name, first, count in re.findall(r"(?m)^(?:\+\+\+ (\S+)|@@ \S+ \+(\d+),?(\d*))", done.stdout):
        if name:
            path = Path(name)
        else:
            lines.update((path, int(first) + offset) for offset in range(int(count or 1)))
    return lines


def chosen_mutations(options):
    files = [
        file for path in options.paths for file in (sorted(path.rglob("*.py")) if path.is_dir() else [path])
    ]
    mutations = [it for file in files if file.name != "__main__.py" for it in mutations_of(file)]
    if options.since:
        changed = changed_lines(options.since)
        mutations = [it for it in mutations if any((it.path, line) in changed for line in it.lines)]
    if options.only:
        listed = {line.partition(": ")[2] for line in options.only.read_text().splitlines()}
        mutations = [it for it in mutations if str(it) in listed]
    count = min(options.sample or len(mutations), len(mutations))
    return [mutations[at] for at in sorted(Random(options.seed).sample(range(len(mutations)), count))]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.harness.mutation")
    parser.add_argument("paths", nargs="*", type=Path, default=[*map(Path, PACKAGES)], help="what to mutate")
    parser.add_argument("--since", metavar="COMMIT", help="only the lines that have changed since then")
    parser.add_argument("--only", type=Path, metavar="FILE", help="only the mutants in this earlier output")
    parser.add_argument("--sample", type=positive, metavar="N", help="only this many, drawn at random")
    parser.add_argument("--seed", type=int, help="for that sample")
    parser.add_argument(
        "--tests", nargs="+", default=[], metavar="PATH", help="instead of all of `make test`"
    )
    parser.add_argument("--slow", action="store_true", help="with the slow tests too")
    parser.add_argument("--seconds", type=float, default=30, help="of tests for each mutant; default 30")
    options = parser.parse_args()
    if wrong := [path for path in options.paths if path.is_absolute() or not path.exists()]:
        parser.error(f"{wrong[0]}: give a file or folder, relative to the top of the checkout")
    mutations = chosen_mutations(options)
    print(f"{len(mutations)} mutants", flush=True)
    if not mutations:
        return 0
    for path in dict.fromkeys(it.path for it in mutations):  # a later import would bring the right code
        import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
    trials = Trials(mutations, options.seconds)
    keep_in_memory()
    with tempfile.TemporaryDirectory() as folder:
        flags = ["-qq", "--tb=no", "--part=quick", "--assert=plain", f"--basetemp={folder}/tests"]
        status = pytest.main([*flags, *["--part=slow"] * options.slow, *options.tests], plugins=[trials])
    print(", ".join(f"{verdict}: {count}" for verdict, count in sorted(trials.verdicts.items())))
    return status


if __name__ == "__main__":
    sys.exit(main())
