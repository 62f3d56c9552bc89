"""Builds a release: a single archive that contains Python, the libraries and raftd, for Linux on x86-64 or
ARM64.

    __main__      names the release, finds it in the cache, or sets up the tools and runs `assembly` with them
    assembly      puts the parts together, and packs them
    interpreter   conda-forge's Python, as python-PROCESSOR.txt pins it
    compilation   mypyc, and zig as the C compiler
    hot_modules   the list of modules to compile
    licences      the licence notices for everything in the archive
    raftd_release goes into the release, where it keeps a running program on that release
    sitecustomize goes there too, and calls it in virtual environments

Every tool comes from PyPI, so building needs neither a system compiler nor root, and does not depend on the
build machine's operating system or processor.
"""

import sys


def say(text: str) -> None:
    """Report progress. `clientctl deliver` shows the lines that begin like this."""
    print(f"building the release: {text}", file=sys.stderr, flush=True)
