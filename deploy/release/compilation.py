"""Compiles the hot modules of a source tree for a release."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, redirect_stdout
from importlib.resources import files
from pathlib import Path
from typing import Final

from mypyc.build import mypycify

from deploy.release import say
from deploy.release.hot_modules import hot_modules
from deploy.release.interpreter import GLIBC_MINOR, VERSION

DECLARATIONS: Final = '#include "__native_raftd.h"\n#include "__native_internal_raftd.h"\n'
"""How mypyc begins the C file of each module."""
FILES_PER_REPORT: Final = 100
FLAGS: Final = (
    *("-w", "-g0", "-fPIC", "-fno-strict-overflow", "-fno-sanitize=undefined", "-DNDEBUG"),
    "-fvisibility=hidden",  # lets calls between the files bypass the procedure linkage table
)


def compile_modules(tree: Path, release: Path, site: Path, processor: str, level: str) -> None:
    """Add the extension modules to `site`. `level` is that of the C compiler's optimization."""
    generated = tree / "generated"
    with chdir(tree), redirect_stdout(sys.stderr):
        modules = hot_modules()
        # One file for each module lets all cores work.
        extensions = mypycify(
            ["--platform=linux", *modules],
            multi_file=True,
            group_name="raftd",
            target_dir=str(generated),
        )
    zig = [str(files("ziglang") / "zig"), "cc", f"--target={processor}-linux-gnu.2.{GLIBC_MINOR}"]
    includes = {release / f"include/python{VERSION}", *(it for one in extensions for it in one.include_dirs)}
    compiler = [*zig, f"-O{level}", *FLAGS, *(f"-I{it}" for it in sorted(map(str, includes)))]

    def run(*argv: str | Path) -> None:
        caches = dict.fromkeys(("ZIG_GLOBAL_CACHE_DIR", "ZIG_LOCAL_CACHE_DIR"), str(generated / "zig"))
        subprocess.run(argv, env=os.environ | caches, cwd=tree, check=True)

    # Reading these declarations would take most of the time for each file.
    (header := generated / "declarations.h").write_text(DECLARATIONS)
    run(*compiler, "-x", "c-header", header, "-o", f"{header}.pch")

    def compile_one(source: str) -> None:
        is_module = Path(source).read_text().startswith(DECLARATIONS)
        precompiled = ["-include-pch", f"{header}.pch"] if is_module else []
        run(*compiler, *precompiled, "-c", source, "-o", f"{source}.o")

    def link(name: str, sources: list[str]) -> None:
        file = f"{name.replace('.', '/')}.cpython-{VERSION.replace('.', '')}-{processor}-linux-gnu.so"
        run(*zig, "-shared", "-s", *(f"{it}.o" for it in sources), "-o", site / file)

    with ThreadPoolExecutor(os.process_cpu_count()) as pool:
        sources = sorted({it for one in extensions for it in one.sources})
        for done, _ in enumerate(pool.map(compile_one, sources), 1):
            if not done % FILES_PER_REPORT:
                say(f"compiled {done} of {len(sources)} files")
        list(pool.map(lambda one: link(one.name, one.sources), extensions))
