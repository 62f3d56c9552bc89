"""SIGKILL during an LMDB commit: all that was reported durable survives, and nothing is half written.

A kill leaves the page cache, so it proves the order of writes and not of syncs (hazard 79); power loss is a
matter for `tests/e2e/torture` (hazards 74, 76).
"""

import signal
import subprocess
from pathlib import Path

import pytest

from raftd.store import verify
from tests.support.kv.directories import ROOT, child_command, entry, open_member, writing
from tests.unit.store.injection import INJECTION_POINTS, needs_strace, run_injected


def check_recovery(directory: Path, durable: int) -> None:
    """Everything up to `durable` is in the log, at most one job more; the tables are behind by what was not
    committed, and catch up from the log."""
    with open_member(directory) as store:
        recovered = store.recover()
        last_index = recovered.applied_index + len(recovered.entries)
        assert durable <= last_index <= durable + 1
        assert durable - 1 <= recovered.applied_index
        last_term = recovered.entries[-1].term if recovered.entries else recovered.base_term
        assert recovered.hard_state.term == last_term
        verification = verify(store)
        assert verification.problems == ()
        assert verification.log_entries == last_index
        assert verification.keys["keys"] == recovered.applied_index - 1
        more = entry(last_index + 1, b"more=x")
        with writing(store) as writer:
            writer.submit(entries=[more], committed=[*recovered.entries, more])
        verification = verify(store)
        assert verification.problems == ()
        assert verification.keys["keys"] == last_index


def test_killed_before_the_commit(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    killed = subprocess.run(child_command(directory, "die"), cwd=ROOT, capture_output=True, check=False)
    assert killed.returncode == -signal.SIGKILL
    with open_member(directory) as store:
        assert store.recover().entries == [entry(2, b"half=done")]
        with store.read() as reader:
            assert reader.get("keys", b"half") is None
    check_recovery(directory, 2)


@needs_strace
@pytest.mark.parametrize("nth", [1, 2, 5])
@pytest.mark.parametrize(("file", "system_call"), INJECTION_POINTS)
def test_killed_in_the_commit(tmp_path: Path, file: str, system_call: str, nth: int) -> None:
    """Hazards 1, 4, 30: log and vote go together, and so do data and applied index."""
    directory = tmp_path / "data"
    with open_member(directory):
        pass
    killed = run_injected(directory, file, system_call, "signal=KILL", nth, 20)
    assert killed.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL), killed
    # Without any line it was killed while it opened the directory, which syncs as well.
    durable = [int(line.removeprefix("durable ")) for line in killed.stdout.splitlines()[1:]]
    assert durable == list(range(2, len(durable) + 2))
    check_recovery(directory, len(durable) + 1)
