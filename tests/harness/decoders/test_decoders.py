"""Damaged inputs for every decoder, in a process whose memory is limited."""

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from random import SystemRandom

import pytest

from tests.harness.decoders.trial import Failed, Target, try_out

ROOT = Path(__file__).parents[3]
INPUTS = 200
INPUTS_PER_MINUTE = 10_000
TIMEOUT_S = 3600


def run(inputs: int, seed: int, record_property: Callable[[str, object], None]) -> None:
    command = [sys.executable, "-m", "tests.harness.decoders", "--inputs", str(inputs), "--seed", str(seed)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    counted = re.fullmatch(r"(\d+) inputs, (\d+) refused, 0 decoders failed", done.stdout.splitlines()[-1])
    assert counted is not None
    record_property("decoders", {"inputs": int(counted[1]), "refused": int(counted[2])})


def test_damaged_inputs(record_property: Callable[[str, object], None]) -> None:
    run(INPUTS, 0, record_property)


@pytest.mark.campaign
def test_new_damaged_inputs(campaign_seconds: float, record_property: Callable[[str, object], None]) -> None:
    run(int(INPUTS_PER_MINUTE * campaign_seconds / 60), SystemRandom().randrange(1 << 48), record_property)


def test_a_decoder_without_a_check_fails() -> None:
    """One that raises what it does not name, and one that takes what it should refuse."""
    with pytest.raises(Failed, match="raises: ValueError: "):
        try_out(Target("raises", [b"12345"], int, (TypeError,)), 100, 0)
    with pytest.raises(Failed, match="takes: a damaged record is taken: "):
        try_out(Target("takes", [b"12345"], bytes, (), is_sealed=True), 100, 0)
