"""pytest's option `--part`, the markers `needs` and `sample`, and the report of the slowest files."""

from collections import Counter
from importlib import import_module
from pathlib import Path

import pytest

from tests.harness.tiers.parts import PARTS, SAMPLES, kind_of
from tests.support.needs import reason_to_skip

TESTS = Path(__file__).parents[2]
NAMED = PARTS | SAMPLES
FILES_SHOWN = 10
COLLECTED = pytest.StashKey[list[pytest.Item]]()
"""The tests before any was deselected."""


def pytest_addoption(parser):
    parser.addoption("--part", action="append", default=[], choices=NAMED, help="run only these tests")


def pytest_configure(config):
    if "compiled" in config.option.part:
        for name in ("raftd.core.raft", "proxyd.routing.reads"):
            assert not import_module(name).__file__.endswith(".py"), f"{name} is not compiled"


def may_have_tests_in(path, config):
    """Return False for a file or directory that the chosen parts need not import."""
    if not config.option.part or TESTS not in path.parents:
        return True
    return any(NAMED[part].may_have_tests_in(str(path.relative_to(TESTS))) for part in config.option.part)


def pytest_ignore_collect(collection_path, config):
    return not may_have_tests_in(collection_path, config) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """This comes before the selection by `-m`."""
    for item in items:
        if not is_in_sample(item):
            item.add_marker(pytest.mark.slow)
        names = [name for marker in item.iter_markers("needs") for name in marker.args]
        if names:
            item.add_marker(pytest.mark.processes)
        for reason in filter(None, map(reason_to_skip, names)):
            item.add_marker(pytest.mark.skip(reason=reason))
    config.stash[COLLECTED] = list(items)
    if config.option.part:
        items[:] = [item for item in items if any(is_in(part, item) for part in config.option.part)]
        config.hook.pytest_deselected(items=list(set(config.stash[COLLECTED]) - set(items)))


def is_in_sample(item):
    """Return False for the cases of a parametrized test that its marker `sample` leaves out."""
    marker = item.get_closest_marker("sample")
    if marker is None:
        return True
    case = item.callspec
    return case.id in marker.args or max(case.indices.values()) < marker.kwargs.get("first", 0)


def name_and_kind(item):
    return item.nodeid.removeprefix("tests/"), kind_of({marker.name for marker in item.iter_markers()})


def is_in(part, item):
    if part == "compiled" and ("monkeypatch" in item.fixturenames or item.get_closest_marker("interpreted")):
        return False  # compiled modules ignore or refuse patches
    if part == "campaign" and (
        "kills" in item.fixturenames or getattr(item.obj, "is_hypothesis_test", False)
    ):
        return True  # these grow with --minutes
    return NAMED[part].has(*name_and_kind(item))


def pytest_sessionfinish(session, exitstatus):
    # A changed file may have only quick tests.
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.option.part == ["further"]:
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter):
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    if len(seconds) > 1:
        terminalreporter.section(f"slowest files, of {seconds.total():.0f} s on all workers")
        for path, taken_s in seconds.most_common(FILES_SHOWN):
            terminalreporter.write_line(f"{taken_s:7.1f} s {path}")
