"""A failure is reported with its own exit status or signal, and only with the lines of its own run."""

import json

import pytest

from clientctl.tools.machines.system_python import inspection, journal
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.systemd import Systemd

STARTING = {"MESSAGE": "Starting raftd@n1.service..."}
EARLIER = [STARTING, '{"event":"peer down"}', '{"event":"stopped"}', {"MESSAGE": "Stopped raftd@n1.service."}]


def ended(code, status, result):
    return [
        {"MESSAGE": "Main process exited", "EXIT_CODE": code, "EXIT_STATUS": str(status)},
        {"MESSAGE": "Failed with result", "UNIT_RESULT": result},
    ]


@pytest.fixture
def log(monkeypatch):
    """Returns a function that fills the journal with runs. Dictionaries are systemd's own entries."""

    def log(*runs):
        entries = (
            entry | {"INVOCATION_ID": str(number)}
            if isinstance(entry, dict)
            else {"MESSAGE": entry, "_SYSTEMD_INVOCATION_ID": str(number)}
            for number, entries in enumerate(runs)
            for entry in entries
        )
        output = "\n".join(map(json.dumps, entries))
        monkeypatch.setattr(journal, "run", lambda *_: output)

    return log


@pytest.mark.parametrize("next_runs", [[], [[STARTING, "starting again"]]])
@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (ended("exited", 1, "exit-code"), "exit status 1, without logging anything"),
        (ended("dumped", 11, "core-dump"), "signal SIGSEGV, without logging anything"),
        (["serving", *ended("killed", 9, "oom-kill")], "signal SIGKILL (oom-kill), after logging: serving"),
        ([{"MESSAGE": "Failed", "UNIT_RESULT": "protocol"}], "protocol, without logging anything"),
        (
            [
                '{"event":"cannot start","error":"colour"}',
                '{"event":"stopped"}',
                *ended("exited", 2, "exit-code"),
            ],
            "exit status 2, after logging: cannot start: colour",
        ),
        (
            ["Fatal Python error: Aborted", '  File "x.py"', *ended("killed", 6, "watchdog")],
            "signal SIGABRT (watchdog), after logging: Fatal Python error: Aborted",
        ),
        ([list(b"a\x1bb"), *ended("exited", 1, "exit-code")], "exit status 1, after logging: a\x1bb"),
    ],
)
def test_a_failure_has_only_its_own_cause(log, entries, next_runs, expected):
    log(EARLIER, [STARTING, *entries], *next_runs)
    assert journal.failure("raftd@n1") == expected


def test_an_earlier_run_is_not_quoted_for_one_that_has_not_failed(log):
    log([STARTING, "colour", *ended("exited", 2, "exit-code")], EARLIER, [STARTING])
    assert (journal.failure("raftd@n1"), journal.last_logged_line("raftd@n1")) == ("", "")


def test_a_failure_is_reported_even_if_the_journal_cannot_be_read(monkeypatch):
    def refuse(*_):
        raise Refused("permission denied")

    shown = {"ActiveState": "failed", "Result": "signal"}
    monkeypatch.setattr(journal, "run", refuse)
    monkeypatch.setattr(Systemd, "show", lambda _, unit, name: shown.get(name, ""))
    assert inspection.state_of("raftd@n1")["failure"] == "signal"
