"""`python -m tests.e2e.torture.crashes --states 10000`: stores with one seed after the other."""

import argparse
import secrets
import sys
from collections import Counter
from pathlib import Path

from tests.e2e.torture.crashes.search import BrokenPromise, Search
from tests.e2e.torture.hardware import build_library

LIVES_PER_STORE = 8


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--states", type=int, default=10_000, help="distinct states to open, at least")
    parser.add_argument("--seed", type=int, default=secrets.randbits(30), help="that of the first store")
    parser.add_argument("--folder", type=Path, default=Path("build/torture/crashes"))
    options = parser.parse_args()
    folder = options.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    library, seed, counts = build_library(folder), options.seed, Counter()
    while counts["states"] < options.states:
        search = Search(library, folder, seed)
        try:
            for _ in range(LIVES_PER_STORE):
                search.add_life()
        except BrokenPromise as broken:
            sys.exit(f"FAILED after {counts['states'] + search.counts['states']} states: {broken}")
        counts += search.counts
        print(f"up to seed {seed}:", ", ".join(f"{n} {what}" for what, n in counts.items()), flush=True)
        seed += 1


if __name__ == "__main__":
    main()
