"""The launcher's messages about processes that fail to start or to stop."""

import sys
from pathlib import Path

import pytest

from bench.clusters import process
from bench.clusters.booting import reason_in, stop_and_report
from tests.support.processes.commands import until_text
from tests.support.waiting import BOUND_S
from tests.unit.bench.children import SLEEP, STUBBORN

LOGGED = '{"event": "starting"}\n'


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"{LOGGED}raftd: data of another node\n{LOGGED}", "raftd: data of another node"),
        (f"Traceback:\n  File\nKeyError: 1\n{LOGGED}\n", "KeyError: 1"),
        (LOGGED, LOGGED.strip()),
        ("", "its log is empty"),
    ],
)
def test_the_failure_reason_is_the_last_readable_log_line_of_this_run(
    tmp_path: Path, text: str, reason: str
) -> None:
    log = tmp_path / "log"
    earlier = "raftd: what was wrong the last time\n"
    log.write_text(earlier + text)
    assert reason_in(log, len(earlier)) == reason


async def test_a_process_that_had_to_be_killed_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    child = process.start([sys.executable, "-c", STUBBORN], tmp_path / "log")
    await until_text(tmp_path / "log", "up")
    await stop_and_report("n1", child, 0.1)
    said = f"n1 (pid {child.pid}) did not stop within 0.1 s of SIGTERM: killed by SIGKILL\n"
    assert capsys.readouterr().err == said
    await stop_and_report("n1", child, 0.1)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("program", "said"),
    [
        (SLEEP, ""),
        (
            f"import signal, sys; signal.signal(15, lambda *_: sys.exit(1)); {SLEEP}",
            "ended with status 1 when",
        ),
        (f"import signal, sys; signal.signal(15, lambda *_: sys.exit(0)); {SLEEP}", ""),
    ],
)
async def test_only_an_abnormal_exit_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], program: str, said: str
) -> None:
    child = process.start([sys.executable, "-c", program], tmp_path / "log")
    await until_text(tmp_path / "log", "up")
    await stop_and_report("n1", child, BOUND_S)
    error = capsys.readouterr().err
    assert said in error if said else not error
