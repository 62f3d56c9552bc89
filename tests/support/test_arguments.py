import importlib
import sys

import pytest


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("raft.simulation --seeds 5", "give FIRST:END"),
        ("raft.simulation --seeds 9:3", "END must be above FIRST"),
        ("raft.simulation --seed 1 --nodes 0", "1 or more"),
        ("raft.simulation --seed 1 --steps -1", "0 or more"),
        ("full_stack --seeds 3:3", "END must be above FIRST"),
        ("raft.exhaustive --terms -1", "0 or more"),
        ("raft.exhaustive --entries -1", "0 or more"),
        ("raft.exhaustive --rounds -1", "0 or more"),
        ("raft.exhaustive --states 0", "1 or more"),
        ("harness.decoders --inputs -5 --only nothing", "1 or more"),
    ],
)
def test_a_campaign_over_nothing_is_refused(command, advice, monkeypatch, capsys):
    campaign, *_ = words = command.split()
    monkeypatch.setattr(sys, "argv", words)
    with pytest.raises(SystemExit, match="2"):
        importlib.import_module(f"tests.{campaign}.__main__").main()
    assert advice in capsys.readouterr().err
