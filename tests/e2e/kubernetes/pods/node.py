"""Commands on the Kubernetes node in the directory that PODS names."""

import json
import os
import subprocess
from pathlib import Path

from tests.support.waiting import BOUND_S

DIRECTORY = Path(os.environ.get("PODS", "")).absolute()
ROOT = Path(__file__).parents[4]
SCRIPT = Path(__file__).with_name("node.sh")
IMAGE = "localhost/raftd:test"


def script(verb, *arguments):
    """Run `node.sh`, which must succeed, and return its output."""
    command = [SCRIPT, verb, DIRECTORY, *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=2 * BOUND_S, check=False)
    assert done.returncode == 0, f"{verb} {arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def run(*command):
    return script("in", *command)


def start(*command, **options):
    return subprocess.Popen([SCRIPT, "in", DIRECTORY, *command], cwd=ROOT, **options)


def get(*what):
    return json.loads(run("kubectl", "get", "--output=json", *what))
