"""All files name the same versions of Python, and any other version gets one line."""

import configparser
import re
import subprocess
import sys
from pathlib import Path

import pytest

from clientctl.tools.machines.system_python.host import PYTHON_MINORS
from tests.harness.tiers import steps
from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]
SETTINGS = configparser.ConfigParser()
SETTINGS.read(ROOT / "setup.cfg")
MINORS = [int(minor) for minor in re.findall(r"Python :: 3\.(\d+)", SETTINGS["metadata"]["classifiers"])]
OLDEST, NEWEST = MINORS[0], MINORS[-1]
RANGE = f"Python 3.{OLDEST} to 3.{NEWEST}"


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND_S, check=False)


def test_the_package_and_the_scripts_follow_the_classifiers():
    versions = [f"3.{minor}" for minor in range(NEWEST, OLDEST - 1, -1)]
    assert len(versions) == len(MINORS)
    assert SETTINGS["options"]["python_requires"] == f">=3.{OLDEST}"
    assert re.search(rf'lmdb .*; python_version < "3.{NEWEST + 1}"', SETTINGS["options"]["install_requires"])
    assert f"PYTHONS := {' '.join(versions)}\n" in (ROOT / "deploy/make/environments.mk").read_text()
    installer = (ROOT / "deploy/install.sh").read_text()
    assert " ".join(f"python{version}" for version in versions) in installer
    assert f"(3, {OLDEST}) <= sys.version_info[:2] <= (3, {NEWEST})" in installer
    assert set(re.findall(r"\b3\.\d+", (ROOT / ".ci/run").read_text())) == {f"3.{NEWEST}"}
    assert list(PYTHON_MINORS) == MINORS
    assert (f"PY=3.{OLDEST}", f"PY=3.{NEWEST}") == (steps.OLDEST, steps.NEWEST)


def test_the_manual_and_the_messages_follow_the_classifiers():
    names = ("README.md", "Makefile", "deploy/install.sh", "raftd/shared/systems.py")
    for path in [*(ROOT / name for name in names), *ROOT.glob("docs/**/*.md")]:
        claims = re.findall(r"Python (?:≥ 3\.\d+|3\.\d+ or newer|3\.\d+ to 3\.\d+)", path.read_text())
        assert set(claims) <= {RANGE}, path


@pytest.mark.slow
@pytest.mark.parametrize("minor", [OLDEST - 1, NEWEST + 1])
def test_make_and_the_installer_refuse_another_version(minor, tmp_path):
    python = tmp_path / "python"
    python.write_text(
        f"#!{sys.executable}\nimport sys\nsys.version_info = (3, {minor}, 0)\nexec(sys.argv[2])\n"
    )
    python.chmod(0o755)
    for command in (
        ["make", "venv", f"VENV={tmp_path}/venv", f"PYTHON={python}"],
        ["deploy/install.sh", "--root", tmp_path, "--python", python],
    ):
        done = run(*command)
        (line,) = [line for line in done.stderr.splitlines() if not line.startswith("make")]
        assert (done.returncode > 0, RANGE in line) == (True, True)


def without_lmdb(program, *arguments):
    return run(sys.executable, "-c", f"import sys; sys.modules['lmdb'] = None; {program}", *arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["raftd --help", "bench --help", "clientctl snapshot restore README.md --data-dir {}"]
)
def test_without_lmdb_what_needs_it_says_so_in_one_line(command, tmp_path):
    program, *arguments = command.format(tmp_path).split()
    done = without_lmdb(f"from {program}.main import main; main()", *arguments)
    (line,) = done.stderr.splitlines()
    assert (done.returncode > 0, "needs lmdb" in line) == (True, True)


@pytest.mark.slow
def test_without_lmdb_the_client_and_the_proxy_can_be_imported():
    modules = "clientctl.sync, clientctl.aio, clientctl.cli.application, proxyd.main, raftd.testing.plugin"
    done = without_lmdb(f"import {modules}; from raftd.testing import Cluster")
    assert done.stderr.splitlines()[-1].startswith("ImportError: raftd.testing needs lmdb")
