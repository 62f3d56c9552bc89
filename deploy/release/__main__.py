"""Builds the archive of a release, unless the cache has it, and prints its path.

Run it at the top of a checkout, as `python3.15 -m deploy.release`. The cache is ~/.cache/raftd, or below
XDG_CACHE_HOME. MYPYC_OPT_LEVEL=0 compiles faster, but produces slower code.
"""

import argparse
import fcntl
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from clientctl.tools.machines import source
from deploy.release import say

ROOT: Final = Path(__file__).parents[2]
PROCESSORS: Final = ("x86_64", "aarch64")
KEPT_ARCHIVES: Final = 6
"""The cache keeps those that were last asked for: two releases for each processor, and some trials."""


def archive_of(processor: str, level: str) -> Path:
    """Without a `level` of optimization, nothing is compiled. Raises CalledProcessError or OSError."""
    packed = source.pack(ROOT)
    name = source.release_name(packed, level)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "raftd").absolute()
    archive = cache / f"raftd-{name}-{processor}.tar.gz"
    if archive.exists() and (damage := source.damage_of(archive)):
        say(f"deleting the damaged {archive} ({damage})")
        archive.unlink(missing_ok=True)
    if not archive.exists():
        with _workspace(cache) as workspace:
            if not archive.exists():  # another process may have built it meanwhile
                source.unpack(packed.archive, workspace / "tree")
                _build(workspace, name, processor, level).rename(archive)
    archive.touch()
    for old in sorted(cache.glob("raftd-*.tar.gz"), key=os.path.getmtime)[:-KEPT_ARCHIVES]:
        old.unlink(missing_ok=True)
    return archive


def _build(workspace: Path, name: str, processor: str, level: str) -> Path:
    tree, python = workspace / "tree", workspace / "tools/bin/python"
    # pip would take the packages on PYTHONPATH for installed ones.
    variables = {key: it for key, it in os.environ.items() if not key.startswith("PYTHON")}
    variables |= {"TMPDIR": str(workspace), "PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_NO_INPUT": "1"}

    def run(*argv: str | Path) -> None:
        subprocess.run(argv, cwd=tree, env=variables, stdout=sys.stderr, check=True)

    say("fetching the tools")
    base = sys.executable
    if sys.version_info[:2] != (3, 15):  # the C code and the bytecode must be those of the release's Python
        base = subprocess.check_output([tree / "deploy/python.sh"], text=True).strip()
    run(base, "-m", "venv", workspace / "tools")
    lists = [tree / "deploy/requirements-build.txt"]
    if level:  # mypyc reads the types of what is imported
        lists += [tree / "deploy/requirements-compile.txt", tree / "deploy/requirements.txt"]
    flags = ("--quiet", "--no-compile", "--require-hashes", "--only-binary=:all:")
    run(python, "-m", "pip", "install", *flags, *(f"--requirement={it}" for it in lists))
    run(python, "-m", "deploy.release.assembly", tree, name, processor, workspace / "archive", level)
    return workspace / "archive"


@contextmanager
def _workspace(cache: Path) -> Iterator[Path]:
    """Have an empty directory to oneself. It is not in /tmp, which may be in memory."""
    cache.mkdir(parents=True, exist_ok=True)
    workspace = cache / "workspace"
    with (cache / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say("waiting for another build")
            fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(workspace, ignore_errors=True)  # what a killed build has left
        workspace.mkdir()
        try:
            yield workspace
        finally:
            shutil.rmtree(workspace, ignore_errors=True)


def main() -> None:
    parser = argparse.ArgumentParser("python -m deploy.release", description=__doc__)
    own = platform.machine().replace("arm64", "aarch64")
    parser.add_argument(
        "--processor", choices=PROCESSORS, default=own, help="default: this computer's processor"
    )
    parser.add_argument("--pure", action="store_true", help="do not compile")
    flags = parser.parse_args()
    try:
        print(archive_of(flags.processor, source.optimization_level(is_pure=flags.pure)))
    except subprocess.CalledProcessError:
        sys.exit(1)  # the program has said why
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
