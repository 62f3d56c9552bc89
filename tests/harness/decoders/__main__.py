"""`python -m tests.harness.decoders --inputs 1000 --seed 1`: gives each decoder 1,000 damaged inputs."""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.harness.decoders import disks, messages
from tests.harness.decoders.trial import limit_process, try_out
from tests.support.arguments import positive


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.decoders")
    parser.add_argument("--inputs", type=positive, default=1000, help="for each decoder")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", default="", help="decoders whose name contains this")
    arguments = parser.parse_args()
    total = refused = 0
    failures = []
    with tempfile.TemporaryDirectory() as folder:
        subjects = [*messages.subjects(), *disks.subjects(Path(folder))]
        if not any(arguments.only in subject.name for subject in subjects):
            parser.error(f"no decoder has {arguments.only!r} in its name: leave out --only to see all")
        limit_process()
        for subject in subjects:
            if arguments.only not in subject.name:
                continue
            started = time.monotonic()
            try:
                outcome = try_out(subject, arguments.inputs, arguments.seed)
            except AssertionError as failure:
                failures.append(str(failure))
                print(f"FAILED {str(failure)[:300]}")
                continue
            total += outcome.inputs
            refused += outcome.refused
            sealed = ", sealed" if subject.is_sealed else ""
            print(
                f"{subject.name}: {outcome.inputs} inputs, {outcome.refused} refused, "
                f"{outcome.taken} taken{sealed}; {time.monotonic() - started:.1f} s"
            )
    print(f"{total} inputs, {refused} refused, {len(failures)} decoders failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
