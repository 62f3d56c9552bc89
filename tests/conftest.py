"""Command-line options and checks of the whole run that all tests share."""

import gc
import itertools
import os
import secrets
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from raftd.serving.process.daemon import GC_THRESHOLDS
from raftd.shared.tasks.containment import contained_errors
from tests.harness.tiers import plugin as tiers
from tests.harness.tiers.parts import Kind
from tests.support import steady_clock, temporary_files
from tests.support.programs import NO_HISTORY, environment_of, installed_packages
from tests.support.waiting import block_until

RUN = "RUN_OF_TESTS"
"""Environment variable by which processes that a test started are found."""
TESTS = Path(__file__).parent
OF_PROGRAMS = (
    "unit/bench",
    "unit/clientctl",
    "e2e/kubernetes",
    "e2e/processes",
    "integration/auth/test_authentication.py",
)
"""Tests that use the programs as users do, and change nothing inside them."""
DIRECTORY_NUMBERS = itertools.count()
EXAMPLES_PER_MINUTE = 200
KILLS_PER_MINUTE = 10
COUNTED = ("simulation", "full stack", "search", "decoders", "longest step in ms")
"""What tests count under these names is added up at the end."""

# In the background of a script Ctrl-C is ignored, and by whatever a test starts there as well.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

steady_clock.use()
temporary_files.keep_in_memory()

# Tests start many processes, and each would recompile all modules.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# Tests that run make must not inherit the arguments of `make test`.
os.environ.pop("MAKEFLAGS", None)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(tiers)
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="rewrite the traces of tests/raft/scripts/*.txt, for you to review",
    )
    parser.addoption(
        "--kills",
        type=int,
        metavar="N",
        help="how often each test that kills nodes under load does so, instead of its own number",
    )
    parser.addoption(
        "--minutes",
        type=float,
        metavar="M",
        help="how long each campaign takes; with it, Hypothesis tries new random examples, and more of them",
    )


def pytest_configure(config: pytest.Config) -> None:
    minutes = config.getoption("--minutes")
    # Tests that need more examples than the others multiply the number given here.
    settings.register_profile("tests", derandomize=True, deadline=None, max_examples=100)
    more = 100 + int(EXAMPLES_PER_MINUTE * (minutes or 0))
    settings.register_profile("campaign", deadline=None, max_examples=more, print_blob=True)
    settings.load_profile("campaign" if minutes else "tests")
    if not hasattr(config, "workerinput"):
        os.environ[RUN] = secrets.token_hex(8)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """One more than there are cores: tests of servers wait for a third of their time."""
    return 1 + (len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)


def shares_a_fixture(item: pytest.Item) -> bool:
    fixtures = item._fixtureinfo.name2fixturedefs
    return any(fixtures[name][-1].scope == "module" for name in fixtures.keys() - {"installed_programs"})


@pytest.hookimpl(trylast=True)
def pytest_itemcollected(item: pytest.Item) -> None:
    """Keep the tests that share real programs on one worker, or each worker would start its own."""
    _, kind = tiers.name_and_kind(item)
    if kind is Kind.PROCESSES and shares_a_fixture(item) and not item.get_closest_marker("xdist_group"):
        item.add_marker(pytest.mark.xdist_group(item.path.stem))
    if item.config.getoption("--minutes"):
        item.add_marker(pytest.mark.timeout(0))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Collect without the garbage collector: importing the tests creates many objects and little garbage."""
    gc.disable()
    try:
        import_share_of_worker(session.config)
        return (yield)
    finally:
        gc.enable()


def import_share_of_worker(config: pytest.Config) -> None:
    """Let each worker compile its share of the test modules first, and load the others' bytecode. In a fresh
    clone they would otherwise all compile every module, in lockstep."""
    worker = getattr(config, "workerinput", None)
    if worker is None or config.getoption("file_or_dir"):
        return
    first = int(worker["workerid"].removeprefix("gw"))
    paths = [path for path in sorted(TESTS.rglob("test_*.py")) if tiers.may_have_tests_in(path, config)]
    for path in paths[first :: worker["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # the collection reports it
            import_module(".".join(path.relative_to(TESTS.parent).with_suffix("").parts))


def pytest_collection_finish() -> None:
    """Spare each full garbage collection the modules and items of all tests, and collect as rarely as the
    daemons do."""
    # Hypothesis warns if the collector finds no owner of its random generator. From Python 3.14 on, the owner
    # exists before the first test, and `gc.freeze` would hide it.
    given(st.none())(lambda _: None)()
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


@pytest.fixture(autouse=True)
def order_of_tasks(request: pytest.FixtureRequest) -> None:
    """Let Trio run the tasks of a test in the same order each time, but for campaigns."""
    if not request.config.getoption("--minutes"):
        trio._core._run._r.seed(request.node.nodeid)


@pytest.fixture(scope="session", autouse=True)
def warm_page_cache() -> Iterator[None]:
    """Keep the test process's own page faults from deciding which thread of a node reads."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftd.node.page_cache.major_faults", lambda: 0)
        yield


@pytest.fixture(scope="module", autouse=True)
def installed_programs(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let tests of processes start the programs of the installation that RAFTD_INSTALLED names, which
    `make test WITH=installed` has compiled if it could. The tests themselves run this checkout."""
    packages = installed_packages()
    with pytest.MonkeyPatch.context() as patch:
        if packages and any(request.path.is_relative_to(TESTS / it) for it in OF_PROGRAMS):
            for name, value in environment_of(packages).items():
                patch.setenv(name, value)
        yield


@pytest.fixture
def tmp_path(tmp_path: Path) -> Path:
    """pytest reuses the name of a removed directory, and programs remember some facts by path."""
    (unique := tmp_path / str(next(DIRECTORY_NUMBERS))).mkdir()
    return unique


@pytest.fixture(autouse=True)
def no_contained_errors(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test in which a server has contained an error outside a call, and so would have hidden a bug."""
    before = contained_errors.copy()
    yield
    if request.node.get_closest_marker("injects_bugs") is None:
        assert (contained_errors - before).keys() <= {"handler", "page", "watch"}, "see the log"


@pytest.fixture
def cheap_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use bcrypt's lowest cost: a millisecond for a hash instead of sixty."""
    monkeypatch.setattr("raftd.services.auth.passwords.HASH_ROUNDS", 4)


@pytest.fixture
def no_pause_after_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a client try again at once after a wrong password."""
    monkeypatch.setattr("raftd.services.auth.passwords.PAUSE_AFTER_FAILURE_S", 0.0)


@pytest.fixture
def kills(request: pytest.FixtureRequest) -> int | None:
    """The number of kills under load; None leaves it to the test."""
    if minutes := request.config.getoption("--minutes"):
        return 1 + int(KILLS_PER_MINUTE * minutes)
    number: int | None = request.config.getoption("--kills")
    return number


@pytest.fixture
def campaign_seconds(request: pytest.FixtureRequest) -> float:
    """The length of a campaign."""
    return 60 * float(request.config.getoption("--minutes") or 1)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a run that left processes behind, and with RAFTD_NO_SKIPS=1 one that skipped a test."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if hasattr(session.config, "workerinput") or reporter is None:
        return
    # Unlike a program, the history is nothing that CI could install.
    skipped = sum(NO_HISTORY not in str(report.longrepr) for report in reporter.stats.get("skipped", ()))
    if skipped and os.environ.get("RAFTD_NO_SKIPS") == "1":
        reporter.write_line(f"\nRAFTD_NO_SKIPS is set, and {skipped} tests were skipped", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
    if left := processes_left():
        reporter.write_line("\nthese processes still run: " + "; ".join(left), red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def processes_left() -> list[str]:
    """Command lines of the processes that tests of this run started and that do not end."""
    with suppress(AssertionError):
        block_until(lambda: not processes_of_this_run())
    return processes_of_this_run()


def processes_of_this_run() -> list[str]:
    mark = f"{RUN}={os.environ[RUN]}".encode()
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # ended, or not ours
            if mark in (directory / "environ").read_bytes().split(b"\0"):
                command_line = (directory / "cmdline").read_bytes().replace(b"\0", b" ")
                found.append(f"{directory.name} {command_line.decode(errors='replace')}")
    return found


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print what was tried in all, on whichever worker: a green test without faults proves nothing."""
    for subject in COUNTED:
        seen: Counter[str] = Counter()
        for report in terminalreporter.getreports("passed"):
            for name, value in report.user_properties:
                if name == subject:
                    seen.update(value)
        if seen:
            terminalreporter.section(subject)
            terminalreporter.write_line(", ".join(f"{mark} {count}" for mark, count in seen.items()))
