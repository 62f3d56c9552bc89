"""The short form of the year."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.processes
@pytest.mark.needs("root", "ip", "mount", "unshare")
def test_a_cluster_survives_a_year_alone(tmp_path: Path) -> None:
    # Certificates that last seconds expire if other tests keep their renewal from getting a core.
    prefix = ["nice", "--adjustment=-15", "unshare", "--mount"]
    command = [*prefix, sys.executable, "-m", "tests.e2e.unattended", tmp_path / "year"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "passed" in done.stdout.splitlines()[-1]
