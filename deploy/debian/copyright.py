"""Prints the package's copyright file. Run it with the Python of the environment that is packaged."""

import re
import sys
from importlib.metadata import Distribution, distributions

HEAD = """\
raftd is licensed under the Apache License, Version 2.0: /usr/share/common-licenses/Apache-2.0.

Its compiled modules contain the runtime library of mypyc, Copyright (c) Jukka Lehtosalo and contributors,
under the MIT License, with parts of CPython under the Python Software Foundation License, Version 2.

The package also contains the following libraries, as their authors publish them on PyPI.
"""
NOTICE = re.compile(r"(^|[._-])(licen[cs]e|copying|notice)", re.IGNORECASE)
CODE = (".py", ".pyi", ".pyc")


def notices(library: Distribution) -> str:
    """Return the library's licence files, each under a heading."""
    files = [
        file
        for file in sorted(library.files or ())
        if (NOTICE.search(file.name) and file.suffix not in CODE) or "licenses" in file.parts
    ]
    if not files:
        sys.exit(f"copyright.py: {library.name} has no licence file, so it cannot be packaged")
    return "".join(
        f"\n{'=' * 79}\n{library.name} {library.version}: {file}\n\n{file.read_text('utf-8').rstrip()}\n"
        for file in files
    )


if __name__ == "__main__":
    libraries = sorted(
        (library for library in distributions() if library.name != "raftd"),
        key=lambda library: library.name.lower(),
    )
    sys.stdout.buffer.write((HEAD + "".join(map(notices, libraries))).encode())
