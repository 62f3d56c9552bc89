"""Builds a release: one archive with Python, the libraries and raftd, for Linux with either processor.

    __main__      names the release, finds it in the cache, or sets up the tools and runs `assembly` with them
    assembly      puts the parts together, and packs them
    interpreter   conda-forge's Python, as python-PROCESSOR.txt pins it
    compilation   mypyc, and zig as the C compiler
    hot_modules   what is compiled
    licences      the notices of all that the archive contains
    sitecustomize goes into the release, where it keeps a running program on that release

Every tool comes from PyPI, so building needs no compiler and no root, and the computer's own system and
processor do not matter.
"""

import sys


def say(text: str) -> None:
    """Report progress. `clientctl deliver` shows the lines that begin like this."""
    print(f"building the release: {text}", file=sys.stderr, flush=True)
