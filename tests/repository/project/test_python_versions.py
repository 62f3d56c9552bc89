"""All files name the same version of Python, and a missing module gets one line."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from clientctl.tools.machines import system_python
from clientctl.tools.machines.ssh.modules import modules_in, sources_of
from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]


def run(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND_S, check=False)


def test_all_files_require_one_version():
    version = (ROOT / ".python-version").read_text().strip()
    assert version == "{}.{}".format(*sys.version_info)
    assert f"python_requires = >={version}\n" in (ROOT / "setup.cfg").read_text()
    assert f'target-version = "py{version.replace(".", "")}"' in (ROOT / "pyproject.toml").read_text()
    for name in ("python.sh", "install.sh", "release/__main__.py"):
        assert set(re.findall(r"\bpython(3\.\d+)", (ROOT / "deploy" / name).read_text())) == {version}
    for pins in ROOT.glob("deploy/release/python-*.txt"):
        assert f"\npython-{version}." in pins.read_text()


def test_ruff_knows_each_module_that_runs_in_another_python():
    """They are sent to a machine's own Python."""
    targets = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]

    def target_of(path):
        return next((it for pattern, it in targets.items() if Path(f"{path}.py").full_match(pattern)), None)

    sent = sources_of(*modules_in(system_python.__name__)).keys() - {system_python.__name__}
    assert {target_of(module.replace(".", "/")) for module in sent} == {"py39"}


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
