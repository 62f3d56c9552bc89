"""A release as others get it: the source distribution, the wheel that is built from it, and what is there
once that is installed."""

import os
import shutil
import site
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.deploy.stack import DEPLOY
from tests.support.archives import unpack

pytestmark = pytest.mark.processes

BUILD = "from setuptools import build_meta; build_meta.build_%s('dist')"
PACKAGES = ("proto", "raftd", "proxyd", "clientctl", "bench")
FILES = (
    "MANIFEST.in",
    "Makefile",
    "mkdocs.yml",
    "tests",
    "setup.cfg",
    "pyproject.toml",
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "LICENSE",
    "deploy",
    "docs",
)
INSTALLED = f"""
from importlib.resources import files
assert all(files(name).joinpath("py.typed").is_file() for name in {PACKAGES})
assert files("proxyd.pages").joinpath("status_page.html").is_file()
"""
TEST = """
def test_fixtures(etcd, etcd_cluster):
    for servers in (etcd, etcd_cluster):
        servers.client().put("greeting", "hello")
"""


def run(*argv, cwd, **environ):
    # Nothing of this checkout may be found by chance.
    environ = {**os.environ, "PYTHONPATH": "", **environ}
    argv = [str(arg) for arg in argv]
    done = subprocess.run(argv, cwd=cwd, env=environ, capture_output=True, check=False, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """Directory with the pinned setuptools."""
    directory = tmp_path_factory.mktemp("tools")
    listed = ("--require-hashes", "--requirement", DEPLOY / "requirements-build.txt")
    run(sys.executable, "-m", "pip", "install", "--quiet", "--target", directory, *listed, cwd=directory)
    return str(directory)


@pytest.fixture(scope="module")
def source(tools, tmp_path_factory):
    """The unpacked source distribution."""
    directory = tmp_path_factory.mktemp("source")
    tree = directory / "tree"
    tree.mkdir()
    for part in (*PACKAGES, *FILES):
        run("cp", "-R", DEPLOY.parent / part, tree, cwd=directory)
    run(sys.executable, "-c", BUILD % "sdist", cwd=tree, PYTHONPATH=tools)
    (archive,) = (tree / "dist").iterdir()
    unpack(archive, directory)
    shutil.rmtree(tree)
    return directory / archive.name.removesuffix(".tar.gz")


@pytest.fixture(scope="module")
def environment(source, tools, tmp_path_factory):
    """The commands of an environment in which the release is installed, beside links to the other packages of
    these tests."""
    directory = tmp_path_factory.mktemp("environment")
    run(sys.executable, "-c", BUILD % "wheel", cwd=source, PYTHONPATH=tools)
    run(sys.executable, "-m", "venv", "--without-pip", directory, cwd=directory)
    (packages,) = directory.glob("lib/python*/site-packages")
    for package in Path(site.getsitepackages()[0]).iterdir():
        if "raftd" not in package.name:
            (packages / package.name).symlink_to(package)
    (wheel,) = (source / "dist").iterdir()
    pip = (sys.executable, "-m", "pip", "--python", directory / "bin" / "python")
    run(*pip, "install", "--no-deps", wheel, cwd=directory)
    return directory / "bin"


def test_what_the_manual_names_is_in_the_source(source):
    assert [name for name in FILES if not (source / name).exists()] == []


def test_commands_and_files_are_installed(environment, tmp_path):
    for command in ("raftd", "proxyd", "clientctl", "raftd-bench"):
        assert command in run(environment / command, "--help", cwd=tmp_path)
    run(environment / "python", "-c", INSTALLED, cwd=tmp_path)
    share = environment.parent / "share" / "raftd"
    others = ("cluster.toml", "node.toml", "proxyd.toml", "raftd-renewal.timer", "renew-certificates.sh")
    units = {f"{it}.service" for it in ("raftd@", "raftd-backup", "raftd-renewal", "proxyd", "proxyd@")}
    assert {file.name for file in share.iterdir()} == {*units, *others}


def test_pytest_finds_the_fixtures(environment, tmp_path):
    (tmp_path / "test_with_servers.py").write_text(TEST)
    assert "1 passed" in run(environment / "python", "-m", "pytest", "-p", "no:cacheprovider", cwd=tmp_path)
