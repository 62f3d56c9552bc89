"""The copyright file of a release."""

import re
import sys
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

HEAD: Final = """\
raftd is licensed under the Apache License, Version 2.0: /usr/share/common-licenses/Apache-2.0.

Its compiled modules contain the runtime library of mypyc, Copyright (c) Jukka Lehtosalo and contributors,
under the MIT License, with parts of CPython under the Python Software Foundation License, Version 2.

The release also contains the following programs and libraries, as conda-forge and PyPI publish them.
"""
NOTICE: Final = re.compile(r"(^|[._-])(licen[cs]e|copying|notice)", re.IGNORECASE)
CODE: Final = (".py", ".pyi", ".pyc")
GPL: Final = Path(__file__).with_name("GPL-3.txt")
GCC_SOURCE: Final = (
    "source at https://gcc.gnu.org/pub/gcc/releases/gcc-{version}/, "
    "built by https://github.com/conda-forge/ctng-compilers-feedstock"
)


def copyright_of(downloads: Path, site: Path) -> str:
    """`downloads` has conda-forge's unpacked packages, and `site` the libraries."""
    notices = (*_of_conda_forge(downloads), *_of_pypi(site))
    return HEAD + "".join(
        f"\n{'=' * 79}\n{heading}\n\n{file.read_text(errors='replace').rstrip()}\n"
        for heading, file in notices
    )


def _of_conda_forge(downloads: Path) -> Iterator[tuple[str, Path]]:
    for package in sorted(downloads.iterdir()):
        for file in sorted(it for it in package.glob("*/licenses/**") if it.is_file()):
            yield f"{package.name}: {file.name}", file
        # These packages contain only GCC's exception to the licence, and not the licence itself.
        if package.is_dir() and package.name.startswith(("libgcc-", "libstdcxx-")):
            yield f"{package.name}: {GCC_SOURCE.format(version=package.name.split('-')[1])}", GPL


def _of_pypi(site: Path) -> Iterator[tuple[str, Path]]:
    libraries = (it for it in distributions(path=[str(site)]) if it.name != "raftd")
    for library in sorted(libraries, key=lambda it: it.name.lower()):
        files = [
            file
            for file in sorted(library.files or ())
            if (NOTICE.search(file.name) and file.suffix not in CODE) or "licenses" in file.parts
        ]
        if not files:
            sys.exit(f"{library.name} has no licence file, so a release cannot contain it")
        yield from ((f"{library.name} {library.version}: {file}", site / file) for file in files)
