"""The read-only layers of the machines' file systems: Debian, and one for each release of raftd.

Building them takes minutes. Set RAFTD_MACHINES_CACHE to a directory to keep them between runs.
"""

import fcntl
import hashlib
import json
import os
import shutil
import sys
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import unquote

from tests.e2e.machines import debian
from tests.e2e.machines.commands import call
from tests.support.programs import INSTALLABLE, RELEASES, TESTS, unpack_release

ROOT = TESTS.parent
SOURCES = (
    *("proto", "raftd", "proxyd", "clientctl", "bench", "deploy"),
    *("setup.cfg", "setup.py", "pyproject.toml", "README.md", "LICENSE"),
)
VERSION = metadata.version("raftd")
NEXT_VERSION = f"{VERSION}.1"
"""That of `Images.next`."""
EARLIER = "7c876be1"
"""A checkout whose `setup` wrote no description."""
LAST_VERSION = "0.2.0"
PYTHON = Path("/usr/bin/python3")
"""The host's own builds the layers, because earlier releases may not support the one that runs the tests."""
INSTALL = """
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$2/root"
mount --bind /dev "$2/root/dev"
mount -t proc proc "$2/root/proc"
exec env -i PATH=/usr/sbin:/usr/bin chroot "$2/root" sh -c "$3"
"""


@dataclass(frozen=True)
class Release:
    """A layer with a release in /releases/NAME, and packed in /releases/NAME.tar.gz. Nothing is installed,
    but the release's virtual environment exists, so that install.sh need not create it on each machine."""

    name: str
    layer: Path

    @property
    def installer(self):
        return f"/releases/{self.name}/deploy/install.sh --wheel /releases/{self.name}/raftd-*.whl"


@dataclass(frozen=True)
class Download:
    """A layer with files in /checkout, where the machines' commands are typed. Nothing is installed."""

    layer: Path

    @property
    def files(self):
        return self.layer / "checkout"


class Images:
    def __init__(self, cache):
        self._cache = cache
        self._layers = {}
        self.debian = self._cached("debian", [Path(debian.__file__)], debian.bootstrap)

    def system(self, suite):
        """The root file system of a release of Debian."""
        if suite == debian.SUITE:
            return self.debian
        return self._cached(suite, [Path(debian.__file__)], partial(debian.bootstrap, suite=suite))

    def pypi(self, suite=debian.SUITE):
        """What stands in for PyPI on that release: a directory with the pinned wheels, and pip.conf."""
        lists = sorted((ROOT / "deploy").glob("requirements*.txt"))

        def build(layer):
            (layer / "etc").mkdir(parents=True)
            (layer / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
            with TemporaryDirectory(dir=self._cache) as scratch:
                for release in RELEASES:
                    unpack_release(release, Path(scratch), ("deploy",))
                own = {
                    it.read_text(): it for it in (*Path(scratch).glob("*/deploy/requirements*.txt"), *lists)
                }
                for file in own.values():
                    _download(file, debian.PYTHONS[suite], layer / "srv/wheels")

        return Download(self._cached(f"pypi_{suite}", lists, build))

    def present(self):
        return self._release("present", _sources(), lambda scratch: ROOT)

    def of_commit(self, commit):
        return self._release(
            commit, [], lambda scratch: unpack_release(commit, scratch, (*INSTALLABLE, "docs"))
        )

    def next(self):
        """This tree with a higher version."""

        def copy(scratch):
            (tree := scratch / "tree").mkdir()
            call("cp", "-R", *SOURCES, "docs", tree, cwd=ROOT)
            call("sed", "-i", "s/^version = .*/&.1/", tree / "setup.cfg")
            return tree

        return self._release("next", _sources(), copy)

    def packaged(self):
        """What `make release` builds of this tree. It compiles nothing: it takes the compiled wheel of `make
        installed`, or else the portable one."""
        wheel = _compiled_wheel() or next(self.present().layer.glob("releases/*/raftd-*.whl"))

        def build(layer):
            call(ROOT / "deploy/make-release.sh", Download(layer).files, wheel)

        return Download(self._cached("packaged", [*_sources(), wheel], build))

    def next_package(self):
        """The package of `next`, in the folder of that name."""

        def build(layer):
            release = self.next().layer / "releases/next"
            (wheel,) = release.glob("raftd-*.whl")
            directory = Download(layer).files / "next"
            call(ROOT / "deploy/debian/build.sh", wheel, directory, "--wheels", release / "wheels")

        return Download(self._cached("upgrade", _sources(), build))

    def package_of(self, commit):
        """The package of an earlier release, in a folder named by its commit."""

        def build(layer):
            release = self.of_commit(commit).layer / "releases" / commit
            (wheel,) = release.glob("raftd-*.whl")
            with TemporaryDirectory(dir=self._cache) as scratch:
                tree = unpack_release(commit, Path(scratch), (*INSTALLABLE, "CHANGELOG.md", "docs"))
                directory = Download(layer).files / commit
                call(tree / "deploy/debian/build.sh", wheel, directory, "--wheels", release / "wheels")

        return Download(self._cached(f"package_{commit}", [], build))

    def earlier(self):
        def build(layer):
            with TemporaryDirectory(dir=self._cache) as name:
                scratch = Path(name)
                tree = unpack_release(EARLIER, scratch, INSTALLABLE)
                release = scratch / f"upper/releases/{EARLIER}"
                call(tree / "deploy/install.sh", "--build", release, "--python", PYTHON)
                shutil.copytree(tree / "deploy", release / "deploy")
                _download(tree / "deploy/requirements.txt", debian.PYTHONS[debian.SUITE], release / "wheels")
                command = f"{Release(EARLIER, layer).installer} --wheels /releases/{EARLIER}/wheels"
                self._install(scratch, command, layer)

        return Release(EARLIER, self._cached(EARLIER, [], build))

    def _release(self, name, sources, tree_in):
        def build(layer):
            with TemporaryDirectory(dir=self._cache) as directory:
                scratch = Path(directory)
                (release := scratch / f"upper/releases/{name}").mkdir(parents=True)
                # In place of `aws s3 cp --only-show-errors FILE URL`.
                (scratch / "aws").write_text(f'#!/bin/sh\nexec cp "$4" "{release}.tar.gz"\n')
                (scratch / "aws").chmod(0o755)
                path = f"{scratch}:{PYTHON.parent}:{os.environ['PATH']}"
                script = tree_in(scratch) / "deploy/ec2/release.sh"
                call(script, "software", "bucket", env={**os.environ, "PATH": path})
                call("tar", "-xzf", f"{release}.tar.gz", "-C", release)
                self._install(scratch, f"/releases/{name}/deploy/ec2/install-release.sh", layer)

        return Release(name, self._cached(name, sources, build))

    def _install(self, scratch, command, layer):
        """Run an installer on Debian without a network, and keep only the releases."""
        for part in ("work", "root"):
            (scratch / part).mkdir()
        call("unshare", "--mount", "--net", "sh", "-ec", INSTALL, "sh", self.debian, scratch, command)
        (layer / "opt/raftd").mkdir(parents=True)
        for part in ("releases", "opt/raftd/releases"):
            (scratch / "upper" / part).rename(layer / part)

    def _cached(self, name, inputs, build):
        # Even if the sources have changed since: machines may be running on it.
        if name in self._layers:
            return self._layers[name]
        digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()[:12]
        layer = self._cache / f"{name}-{digest}"
        with (self._cache / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # workers may share the cache
            if not layer.exists():
                for stale in self._cache.glob(f"{name}-*"):
                    shutil.rmtree(stale)
                build(unfinished := self._cache / f"{name}-unfinished")
                unfinished.rename(layer)
        self._layers[name] = layer
        return layer


def _download(requirements, python, directory):
    flags = ("--no-deps", "--only-binary=:all:", f"--python-version={python}", "--dest", directory)
    call(sys.executable, "-m", "pip", "--python", PYTHON, "download", *flags, "--requirement", requirements)


def _compiled_wheel():
    """Return the wheel of RAFTD_INSTALLED, if it is compiled for the machines' Python."""
    installed = os.environ.get("RAFTD_INSTALLED")
    origins = "lib/python3.11/site-packages/raftd-*.dist-info/direct_url.json"
    for origin in Path(installed).glob(origins) if installed else ():
        wheel = Path(unquote(json.loads(origin.read_text())["url"].removeprefix("file://")))
        if "-cp311-" in wheel.name:
            return wheel
    return None


def _sources():
    paths = (path for part in SOURCES for path in (ROOT / part, *(ROOT / part).rglob("*")))
    return sorted(path for path in paths if path.is_file() and path.suffix != ".pyc")
