"""The packages of raftd and proto-plus share the name `proto`: google-cloud's libraries use the other one."""

import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import google.protobuf
import pytest

from tests.repository.deploy.stack import DEPLOY

pytestmark = pytest.mark.processes

PROGRAM = """
import proto
from clientctl.client import Client
from proto import rpc_pb2

class Song(proto.Message):
    title = proto.Field(proto.STRING, number=1)

assert Song.deserialize(Song.serialize(Song(title="a"))).title == "a"
assert rpc_pb2.PutRequest(key=b"k").key == b"k"
"""


def run(*argv):
    done = subprocess.run([str(arg) for arg in argv], capture_output=True, check=False, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    directory = tmp_path_factory.mktemp("wheels")
    tree = directory / "tree"
    tree.mkdir()
    packages = ("proto", "raftd", "proxyd", "clientctl", "bench")
    files = ("setup.cfg", "pyproject.toml", "README.md", "LICENSE")
    run("cp", "-R", *(DEPLOY.parent / part for part in (*packages, *files)), tree)
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", directory, tree, "proto-plus")
    (ours,), (theirs,) = directory.glob("raftd-*.whl"), directory.glob("proto_plus-*.whl")
    return ours, theirs


@pytest.fixture
def environment(tmp_path):
    """A Python whose dependencies come from the environment of the tests."""
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path)
    (packages,) = tmp_path.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(str(Path(google.protobuf.__file__).parents[2]))
    return packages, tmp_path / "bin" / "python"


@pytest.mark.parametrize("is_ours_first", [True, False])
def test_both_can_be_installed_in_either_order(environment, wheels, is_ours_first):
    packages, python = environment
    pip = (sys.executable, "-m", "pip", "--python", python)
    for wheel in wheels if is_ours_first else reversed(wheels):
        run(*pip, "install", "--no-deps", wheel)
    run(python, "-c", PROGRAM)
    files = [{str(file) for file in installed.files} for installed in distributions(path=[str(packages)])]
    assert len(files) == 2
    assert not files[0] & files[1]
    run(*pip, "uninstall", "--yes", "proto-plus")
    run(python, "-c", "from clientctl.client import Client")


@pytest.mark.parametrize("package", ["clientctl.client", "raftd.main", "proxyd.main", "bench.main"])
def test_a_checkout_works_beside_it(environment, wheels, package):
    _, python = environment
    _, theirs = wheels
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", theirs)
    run("env", f"--chdir={DEPLOY.parent}", python, "-c", f"import {package}; {PROGRAM}")
