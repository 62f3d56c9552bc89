"""Puts a release together, and packs it. `deploy.release` runs this with the tools:

    python -m deploy.release.assembly TREE NAME PROCESSOR ARCHIVE [LEVEL]

Without an optimization LEVEL, nothing is compiled. The files are written beside TREE.
"""

import compileall
import gzip
import os
import py_compile
import shutil
import subprocess
import sys
import tarfile
import warnings
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from deploy.release import interpreter, say
from deploy.release.licences import copyright_of
lazy from deploy.release.compilation import compile_modules

RELEASES: Final = Path("/opt/raftd/releases")
LIBRARY: Final = f"lib/python{interpreter.VERSION}"
PYTHONS: Final = ("python", "python3", f"python{interpreter.VERSION}")
UNUSED: Final = (
    *("conda-meta", "etc", "include", "man", "*-conda*", "CACHEDIR.TAG", "ssl/misc", "ssl/*.dist"),
    *(f"share/{name}" for name in ("doc", "icu", "info", "licenses", "man")),
    *("lib/cmake", "lib/icu", "lib/pkgconfig", "lib/python3.1", "lib/*.a", "lib/libpython*", "sbin"),
    *(f"lib/lib{name}.*" for name in ("*san", "atomic", "itm", "quadmath", "icutest", "icutu", "icuio")),
    *(f"{LIBRARY}/{name}" for name in ("config-*", "idlelib", "test", "tkinter", "turtle*")),
    *(f"{LIBRARY}/site-packages/{name}" for name in ("bin", "share", "raftd-*/direct_url.json")),
    "**/__pycache__",
)
INSTALLER: Final = ("install.sh", "configure.sh", "machine.sh")
SHARED: Final = (
    *INSTALLER,
    *("*.service", "*.timer", "*.conf", "examples/*.toml", "requirements.txt"),
    *("renew-certificates.sh", "rolling-restart.sh", "grafana", "nginx", "prometheus"),
)
"""The files of `deploy` that a machine gets."""
LAUNCHER: Final = "#!{home}/bin/python -s\nfrom {module} import {function}\n\n{function}()\n"
"""It names its own release: /opt/raftd/venv may link to another one before the program has imported all."""
SPAWN_ON_THIS_RELEASE: Final = """
# Added by raftd.
import raftd_release
set_executable(raftd_release.own_executable())
"""
EXTERNALLY_MANAGED: Final = """[externally-managed]
Error=These are the libraries of raftd's servers, and the next upgrade replaces them.
 To add your own, create a virtual environment:
 /opt/raftd/venv/bin/python -m venv --system-site-packages DIRECTORY
"""
MODIFIED_AT: Final = 315532800
"""The time of all files, which the bytecode records. Equal sources then give equal archives."""


def assemble(tree: Path, name: str, processor: str, archive: Path, level: str) -> None:
    release, downloads, home = tree.with_name(name), tree.with_name("downloads"), RELEASES / name
    site = release / LIBRARY / "site-packages"
    say("fetching Python and the libraries")
    interpreter.install(release, processor, home, downloads)
    _add_libraries(tree, site, processor)
    _add_programs(site, release / "bin", home)
    _add_shared_files(tree, release / "share/raftd")
    _prepare_for_applications(tree, release / LIBRARY)
    (release / "copyright").write_text(copyright_of(downloads, site))
    (release / "release").write_text(f"{name} {processor}\n")
    if level:
        say("compiling, which takes a few minutes; --pure skips this step")
        compile_modules(tree, release, site, processor, level)
    say("packing")
    for path in [path for pattern in UNUSED for path in release.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir(follow_symlinks=False) else path.unlink(missing_ok=True)
    _add_bytecode(release, home)
    _pack(release, archive)


def _add_libraries(tree: Path, site: Path, processor: str) -> None:
    tags = ["manylinux2014", *(f"manylinux_2_{it}" for it in range(5, interpreter.GLIBC_MINOR + 1))]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", f"--target={site}"]
    pinned = ["--require-hashes", "--only-binary=:all:", f"--requirement={tree}/deploy/requirements.txt"]
    subprocess.run([*pip, *pinned, *(f"--platform={tag}_{processor}" for tag in tags)], check=True)
    # With --upgrade, pip replaces the libraries' scripts in `bin`, which are not needed, and does not warn.
    subprocess.run([*pip, "--upgrade", "--no-index", "--no-build-isolation", tree], check=True)


def _add_programs(site: Path, programs: Path, home: Path) -> None:
    for program in [it for it in programs.iterdir() if it.name not in PYTHONS]:
        program.unlink()
    (raftd,) = distributions(name="raftd", path=[str(site)])
    for entry in raftd.entry_points.select(group="console_scripts"):
        launcher = programs / entry.name
        launcher.write_text(LAUNCHER.format(home=home, module=entry.module, function=entry.attr))
        launcher.chmod(0o755)


def _prepare_for_applications(tree: Path, library: Path) -> None:
    """Keep each program that runs on this Python on its release, and keep pip away from the servers."""
    for name in ("raftd_release.py", "sitecustomize.py"):
        shutil.copy(tree / "deploy/release" / name, library)
    # This also works if PYTHONPATH has another sitecustomize.
    (library / "site-packages/raftd_release.start").write_text("raftd_release:keep\n")
    spawn = library / "multiprocessing/spawn.py"
    source = spawn.read_text()
    spawn.unlink()  # it may be a hard link into the cache of packages
    spawn.write_text(source + SPAWN_ON_THIS_RELEASE)
    (library / "EXTERNALLY-MANAGED").write_text(EXTERNALLY_MANAGED)


def _add_shared_files(tree: Path, share: Path) -> None:
    share.mkdir()
    for path in (path for pattern in SHARED for path in (tree / "deploy").glob(pattern)):
        path.copy_into(share, preserve_metadata=True)
    if (tree / "docs").exists():
        # The machine gets the manual, without the programs that write it.
        shutil.copytree(tree / "docs", share / "docs", ignore=shutil.ignore_patterns("generators", "*.py"))


def _add_bytecode(release: Path, home: Path) -> None:
    """The services cannot write it, and would compile each module at each start."""
    for source in release.glob(f"{LIBRARY}/**/*.py"):
        os.utime(source, (MODIFIED_AT, MODIFIED_AT))
    with warnings.catch_warnings(action="ignore"):
        is_complete = compileall.compile_dir(
            release / LIBRARY,
            quiet=1,
            optimize=0,
            stripdir=str(release),
            prependdir=str(home),
            invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP,
        )
    if not is_complete:
        sys.exit("a module has a syntax error")


def _pack(release: Path, archive: Path) -> None:
    def as_installed(member: tarfile.TarInfo) -> tarfile.TarInfo:
        mode = 0o755 if member.mode & 0o100 else 0o644
        return member.replace(uid=0, gid=0, uname="", gname="", mtime=MODIFIED_AT, mode=mode, deep=False)

    # The release's name and its installer come first, so that a reader of the archive finds them quickly.
    first = [release / "release", *(release / "share/raftd" / name for name in INSTALLER)]
    with (
        gzip.GzipFile(archive, "wb", compresslevel=6, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as packed,
    ):
        for path in dict.fromkeys((*first, release, *sorted(release.rglob("*")))):
            packed.add(path, path.relative_to(release.parent), recursive=False, filter=as_installed)


if __name__ == "__main__":
    try:
        assemble(Path(sys.argv[1]), sys.argv[2], sys.argv[3], Path(sys.argv[4]), "".join(sys.argv[5:]))
    except subprocess.CalledProcessError:
        sys.exit(1)  # the program has said why
