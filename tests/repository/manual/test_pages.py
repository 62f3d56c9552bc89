"""The manual is current, and its examples run as printed."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from docs.generators import reference
from docs.generators.console import DOCS, Step, steps
from tests.support.waiting import BOUND_S

ROOT = DOCS.parent
CONSOLE_BLOCK = r"(?ms)^```console\n(.+?)^```$"


def test_the_reference_is_current():
    stale = [
        name for name, text in reference.pages().items() if (reference.FOLDER / name).read_text() != text
    ]
    assert not stale, "run: make reference"


def test_a_step_accepts_only_the_output_that_it_shows():
    assert Step(None, "", "a…c\n").accepts("a\nb\nc\n")
    assert not Step(None, "", "a…c\n").accepts("a\nb\n")
    assert not Step(None, "", "OK\n").accepts("")


@pytest.mark.processes
@pytest.mark.needs("root", "unshare", "ip", "curl")
@pytest.mark.parametrize("page", ["../README.md", "tutorial.md"], ids=["readme", "tutorial"])
def test_a_first_use(page, tmp_path):
    """These pages use fixed ports, so they run in their own namespaces, which also end all processes."""
    create, install, *rest = steps("".join(re.findall(CONSOLE_BLOCK, (DOCS / page).read_text())))
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    parts = (
        "proto",
        "raftd",
        "proxyd",
        "clientctl",
        "bench",
        "deploy",
        "setup.cfg",
        "pyproject.toml",
    )
    subprocess.run(["cp", "-R", *parts, "README.md", "LICENSE", str(checkout)], cwd=ROOT, check=True)
    # HOME stays as it is for pip, whose configuration may be there.
    for step in (create, install):
        command = step.command.replace("~", str(tmp_path))
        environ = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        subprocess.run(["bash", "-c", command], cwd=checkout, env=environ, check=True, timeout=BOUND_S)

    script = "".join(f"{step.command}\nprintf '\\0%s\\0' $?\n" for step in rest)
    done = subprocess.run(
        ["unshare", "--net", "--pid", "--kill-child", "bash", "-c", f"ip link set lo up\n{script}"],
        env={"HOME": str(tmp_path), "PATH": f"{os.defpath}:/usr/sbin:/sbin"},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
    )
    fields = done.stdout.split("\0")
    for step, printed, status in zip(rest, fields[:-1:2], fields[1::2], strict=True):
        assert (status, step.accepts(printed)) == ("0", True), (step, printed, done.stderr)
    assert not (tmp_path / "raftd-tutorial").exists()


@pytest.mark.parametrize("page", ["runbook.md", "guides/restore.md"])
def test_no_recovery_procedure_deletes_data(page):
    assert not re.search(r"\brm\b", (DOCS / page).read_text())
