"""Runs the simulation for a test. Histories fork, so they run outside of pytest."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def simulate(*arguments: object, status: int = 0, hash_seed: str = "random") -> str:
    command = [sys.executable, "-m", "tests.full_stack", *map(str, arguments)]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (status, ""), done.stdout + done.stderr
    return done.stdout
