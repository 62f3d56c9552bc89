"""The read-only layers of the machines' file systems: Debian, and one for each release of raftd.

Building them takes minutes. Set RAFTD_MACHINES_CACHE to a directory to keep them between runs.
"""

import fcntl
import hashlib
import os
import platform
import re
import shutil
import sys
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory

from clientctl.tools.machines import source
from tests.e2e.machines import debian
from tests.e2e.machines.commands import call
from tests.support.programs import INSTALLABLE, LAST, TESTS, installed_packages, unpack_release

ROOT = TESTS.parent
VERSION = metadata.version("raftd")
NEXT_VERSION = f"{VERSION}.1"
"""That of `Images.next`."""
EARLIER = "7c876be1"
"""A checkout whose `setup` wrote no description."""
PYTHON = Path("/usr/bin/python3")
"""`EARLIER` runs on the machines' own Python, and the host has the same."""
CONDA = os.environ.get("CONDA_CHANNEL_ALIAS") or "https://conda.anaconda.org"
OF_A_RELEASE = [f"--platform=manylinux{it}_{platform.machine()}" for it in ("2014", "_2_17", "_2_28")]
"""pip would otherwise take the wheels for the host's newer glibc."""
INSTALL = """
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$2/root"
mount --bind /dev "$2/root/dev"
mount -t proc proc "$2/root/proc"
exec env -i PATH=/usr/sbin:/usr/bin chroot "$2/root" sh -c "$3"
"""


@dataclass(frozen=True)
class Release:
    """A layer with a release in /releases/NAME. Nothing is installed, but it is unpacked already, so that
    install.sh need not do that on each machine."""

    name: str
    layer: Path
    flags: str

    @property
    def installer(self):
        return f"/releases/{self.name}/deploy/install.sh {self.flags}"

    @property
    def archive(self):
        return next((self.layer / "releases" / self.name).glob("*.tar.gz"))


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

    def mirrors(self):
        """What stands in for PyPI and conda-forge on the laptop, which builds this release or the last."""
        pins = f"deploy/release/python-{platform.machine()}.txt"
        lists = sorted((ROOT / "deploy").glob("requirements*.txt"))

        def build(layer):
            with TemporaryDirectory(dir=self._cache) as scratch:
                last = unpack_release(LAST, Path(scratch), ("deploy",))
                for file in (*lists, *last.glob("deploy/requirements*.txt")):
                    _download(file, "3.15", layer / "srv/wheels", *OF_A_RELEASE)
                pinned = (ROOT / pins).read_text() + (last / pins).read_text()
            _configure_pip(layer)
            subdir = "conda-forge/linux-" + platform.machine().replace("x86_", "")
            (folder := layer / "srv/conda" / subdir).mkdir(parents=True)
            for name in set(re.findall(r"(?m)^\S+\.conda", pinned)):
                call("curl", "--silent", "--fail", "--location", "-O", f"{CONDA}/{subdir}/{name}", cwd=folder)
            (layer / "etc/profile.d").mkdir()
            (layer / "etc/profile.d/conda.sh").write_text("export CONDA_CHANNEL_ALIAS=file:///srv/conda\n")

        return Download(self._cached(f"mirrors_{LAST}", [ROOT / pins, *lists], build))

    def present(self):
        """This tree. It is compiled if RAFTD_INSTALLED is, which then has left that archive in the cache."""
        packages = installed_packages()
        is_compiled = bool(packages and any(packages.glob("raftd__mypyc.*")))
        return self._release("present", lambda scratch: ROOT, is_compiled=is_compiled)

    def next(self):
        """This tree with a higher version."""

        def copy(scratch):
            source.unpack(source.pack(ROOT).archive, scratch)
            call("sed", "-i", "s/^version = .*/&.1/", scratch / "setup.cfg")
            return scratch

        return self._release("next", copy, is_compiled=False)

    def packaged(self):
        """What `make release` builds of this tree, but only with the archive of `present`."""
        archive = self.present().archive

        def build(layer):
            call(ROOT / "deploy/make-release.sh", Download(layer).files, archive)

        return Download(self._cached("packaged", [archive], build))

    def next_package(self):
        """The package of `next`, in the folder of that name."""
        archive = self.next().archive

        def build(layer):
            call(ROOT / "deploy/debian/build.sh", archive, Download(layer).files / "next")

        return Download(self._cached("upgrade", [archive], build))

    def last(self):
        """The archive of the last release, uncompiled, in a folder named by its commit."""

        def build(layer):
            with TemporaryDirectory(dir=self._cache) as name:
                tree = unpack_release(LAST, Path(name), (*INSTALLABLE, "docs"))
                call(tree / "deploy/install.sh", "--pure", "--build", Download(layer).files / LAST)

        return Download(self._cached(f"archive_{LAST}", [], build))

    def last_package(self):
        """The package of `last`, in the same folder."""
        (archive,) = self.last().files.glob(f"{LAST}/*.tar.gz")

        def build(layer):
            with TemporaryDirectory(dir=self._cache) as name:
                tree = unpack_release(LAST, Path(name), ("deploy", "CHANGELOG.md"))
                call(tree / "deploy/debian/build.sh", archive, Download(layer).files / LAST)

        return Download(self._cached(f"package_{LAST}", [], build))

    def earlier(self):
        flags = f"--wheel /releases/{EARLIER}/raftd-*.whl"

        def build(layer):
            with TemporaryDirectory(dir=self._cache) as name:
                scratch = Path(name)
                tree = unpack_release(EARLIER, scratch, (*INSTALLABLE, "setup.py"))
                release = scratch / f"upper/releases/{EARLIER}"
                call(tree / "deploy/install.sh", "--build", release, "--python", PYTHON)
                shutil.copytree(tree / "deploy", release / "deploy")
                _download(tree / "deploy/requirements.txt", debian.PYTHONS[debian.SUITE], release / "wheels")
                command = f"{Release(EARLIER, layer, flags).installer} --wheels /releases/{EARLIER}/wheels"
                self._install(scratch, command, layer)

        return Release(EARLIER, self._cached(EARLIER, [], build), flags)

    def _release(self, name, tree_in, *, is_compiled):
        flags = f"--release /releases/{name}/raftd-*.tar.gz"

        def build(layer):
            with TemporaryDirectory(dir=self._cache) as directory:
                scratch = Path(directory)
                tree, release = tree_in(scratch / "tree"), scratch / f"upper/releases/{name}"
                call(tree / "deploy/install.sh", "--build", release, *([] if is_compiled else ["--pure"]))
                call(
                    "install",
                    "-D",
                    "-t",
                    release / "deploy",
                    tree / "deploy/install.sh",
                    tree / "deploy/machine.sh",
                )
                self._install(scratch, Release(name, layer, flags).installer, layer)

        kind = f"{name}_compiled" if is_compiled else name
        return Release(name, self._cached(kind, source.files_of(ROOT), build), flags)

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


def _download(requirements, python, directory, *more):
    flags = ("--no-deps", "--only-binary=:all:", f"--python-version={python}", "--dest", directory)
    call(sys.executable, "-m", "pip", "download", *flags, *more, "--requirement", requirements)


def _configure_pip(layer):
    (layer / "etc").mkdir()
    (layer / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
