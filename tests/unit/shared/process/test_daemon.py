"""The daemon wrapper, as real processes: signals, exit statuses, systemd, logs, and unusual environments."""

import io
import json
import os
import pty
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import structlog
import trio

from raftd.serving.process.logs import set_level, set_up_logging
from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[4]

pytestmark = pytest.mark.processes

PROGRAM = """
import sys
from raftd.serving.process import daemon

import structlog
import trio
from dataclasses import dataclass
from raftd.shared.settings.configuration import Configuration, choice, option
from raftd.serving.transport.listener import listen

DEEDS = "serve return fail refuse group bug stick shield drain linger ail listen".split()

class Refused(Exception):
    pass

@dataclass(frozen=True, kw_only=True)
class Demo(Configuration):
    deed: str = option("deed", choice(*DEEDS), "What to do.", default="serve")

async def main(configuration, process):
    log = structlog.get_logger()
    log.debug("details")
    match configuration.deed:
        case "return":
            return 7
        case "fail":
            open("/nonexistent")
        case "listen":
            await listen(configuration.listen_metrics_urls[0].removeprefix("http://"))
        case "refuse":
            raise Refused("data of another\\nnode")
        case "group":
            async with trio.open_nursery():
                raise Refused("data of another node")
        case "bug":
            raise KeyError("surprise")
        case "stick":
            log.info("serving")
            await trio.sleep_forever()
        case "drain":
            log.info("serving")
            await process.shutdown_requested.wait()
            await trio.lowlevel.wait_readable(0)
            log.info("drained")
            return daemon.EXIT_OK
        case "linger":
            log.info("serving")
            await process.shutdown_requested.wait()
            return daemon.EXIT_OK
        case "ail":
            process.why_not_alive = lambda: "a sync is overdue"
        case "shield":
            log.info("serving")
            with trio.CancelScope(shield=True):
                await trio.sleep_forever()
    process.ready()
    process.status("follower term 7")
    log.info("serving")
    await process.shutdown_requested.wait()
    log.info("drained")
    return daemon.EXIT_OK

status = daemon.run(Demo, "demo", "A demonstration.", main, exit_statuses={Refused:
daemon.EXIT_STORAGE_REFUSED})
if "linger" in sys.argv:
    sys.stdin.read()
sys.exit(status)
"""


@pytest.fixture(scope="module")
def program() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "demo.py"
        path.write_text(PROGRAM)
        yield path


def run(
    program: Path, *arguments: str, python: tuple[str, ...] = (), **environ: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "error", *python, str(program), *arguments],
        env={**os.environ, "PYTHONPATH": str(ROOT), **environ},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=False,
    )


class Running:
    """A process whose log lines are waited for."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self.lines: list[dict[str, object]] = []
        self._rest = b""

    async def logged(self, event: str) -> None:
        assert self.process.stderr is not None
        while not any(line["event"] == event for line in self.lines):
            received = await self.process.stderr.receive_some()
            assert received, f"ended without logging {event!r}: {self.lines}"
            *whole, self._rest = (self._rest + received).split(b"\n")
            self.lines += [json.loads(line) for line in whole]


@asynccontextmanager
async def running(program: Path, *arguments: str, **environ: str) -> AsyncIterator[Running]:
    with trio.fail_after(BOUND_S):
        process = await trio.lowlevel.open_process(
            [sys.executable, "-W", "error", str(program), *arguments],
            env={**os.environ, "PYTHONPATH": str(ROOT), **environ},
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            yield Running(process)
        finally:
            if process.returncode is None:
                process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
                assert process.stdin is not None
                await process.stdin.aclose()
                assert process.stderr is not None
                await process.stderr.aclose()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_lets_the_program_drain_and_exit_0(program: Path, number: signal.Signals) -> None:
    async with running(program) as it:
        await it.logged("serving")
        it.process.send_signal(number)
        await it.logged("stopped")
        assert await it.process.wait() == 0
        assert [line["event"] for line in it.lines] == [
            *("starting", "serving", "stopping", "drained", "stopped")
        ]
        assert it.lines[2]["signal"] == number.name


async def test_a_second_signal_does_not_make_an_orderly_end_a_failure(program: Path) -> None:
    async with running(program, "--deed", "drain") as it:
        await it.logged("serving")
        it.process.send_signal(signal.SIGTERM)
        await it.logged("stopping")
        it.process.send_signal(signal.SIGTERM)
        await it.logged("second stop signal")
        assert it.process.stdin is not None
        await it.process.stdin.aclose()
        await it.logged("stopped")
        assert await it.process.wait() == 0
        assert [line["event"] for line in it.lines[-2:]] == ["drained", "stopped"]


async def test_a_second_signal_after_an_orderly_end_changes_nothing(program: Path) -> None:
    async with running(program, "--deed", "linger") as it:
        await it.logged("serving")
        it.process.send_signal(signal.SIGTERM)
        await it.logged("stopped")
        it.process.send_signal(signal.SIGTERM)
        it.process.send_signal(signal.SIGINT)
        assert it.process.stdin is not None
        await it.process.stdin.aclose()
        assert await it.process.wait() == 0


async def test_a_second_signal_cuts_off_what_does_not_end(program: Path) -> None:
    async with running(program, "--deed", "stick") as it:
        await it.logged("serving")
        it.process.send_signal(signal.SIGTERM)
        await it.logged("stopping")
        it.process.send_signal(signal.SIGTERM)
        await it.logged("stopped")
        assert await it.process.wait() == 1
        cut_off = it.lines[-2]
        assert cut_off["event"] == "shutdown timed out with work in flight"
        assert cut_off["after"] == "a second signal"


async def test_a_third_signal_kills_what_cannot_be_cancelled(program: Path) -> None:
    async with running(program, "--deed", "shield") as it:
        await it.logged("serving")
        it.process.send_signal(signal.SIGINT)
        await it.logged("stopping")
        it.process.send_signal(signal.SIGINT)
        await it.logged("second stop signal")
        it.process.send_signal(signal.SIGINT)
        await it.logged("killed by a third signal")
        assert await it.process.wait() == 1


@pytest.mark.parametrize(
    ("deed", "status", "line"),
    [
        ("return", 7, ""),
        ("fail", 1, "demo: [Errno 2] No such file or directory: '/nonexistent'"),
        ("refuse", 3, "demo: data of another node"),
        ("group", 3, "demo: data of another node"),
        ("bug", 1, "demo: unexpected KeyError: 'surprise'"),
    ],
)
def test_the_exit_status_and_one_line_say_how_the_daemon_ended(
    program: Path, deed: str, status: int, line: str
) -> None:
    ended = run(program, "--deed", deed)
    assert ended.returncode == status
    plain = [it for it in ended.stderr.splitlines() if not it.startswith("{")]
    assert plain == ([line] if line else [])
    logged = [json.loads(it) for it in ended.stderr.splitlines() if it.startswith("{")]
    assert logged[-1]["status"] == status
    tracebacks = [it for it in logged if "Traceback" in it.get("exception", "")]
    assert len(tracebacks) == (deed == "bug")


def test_invalid_options_stop_the_daemon_before_it_starts(program: Path) -> None:
    ended = run(program, "--deed", "nothing")
    assert (ended.returncode, ended.stdout) == (2, "")
    [line] = ended.stderr.splitlines()
    assert line.startswith("demo: --deed must be one of serve, ")


def test_a_port_in_use_names_the_setting_that_moves_it(program: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        by_flag = run(program, "--deed", "listen", "--listen-metrics-urls", url)
        by_variable = run(program, "--deed", "listen", DEMO_LISTEN_METRICS_URLS=url)
    assert "another address with --listen-metrics-urls" in by_flag.stderr
    assert "another address with DEMO_LISTEN_METRICS_URLS" in by_variable.stderr


def test_help_and_version_go_to_standard_output(program: Path) -> None:
    ended = run(program, "--help")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert ended.stdout.startswith("Usage: demo [--FLAG VALUE]...\n")
    ended = run(program, "--version")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert ended.stdout.startswith("demo 0.")


def test_help_may_be_cut_off(program: Path) -> None:
    """As by `head`."""
    read, written = os.pipe()
    os.close(read)
    argv = [sys.executable, str(program), "--help"]
    try:
        ended = subprocess.run(argv, stdout=written, stderr=subprocess.PIPE, cwd=ROOT, check=False)
    finally:
        os.close(written)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_a_daemon_refuses_to_run_without_assertions(program: Path) -> None:
    ended = run(program, python=("-O",))
    assert ended.returncode == 2
    assert ended.stderr == "demo: python -O removes the checks that protect the data; run without it\n"


class Systemd:
    """The other end of NOTIFY_SOCKET."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket: trio.socket.SocketType

    async def __aenter__(self) -> Systemd:
        self._socket = trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        await self._socket.bind(self.address.replace("@", "\0", 1))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._socket.close()

    async def told(self) -> str:
        return (await self._socket.recv(1024)).decode()


@pytest.fixture(params=["file", "abstract"])
def systemd(request: pytest.FixtureRequest, tmp_path: Path) -> Systemd:
    return Systemd(f"@raftd-test-{os.getpid()}" if request.param == "abstract" else f"{tmp_path}/notify")


async def test_systemd_is_notified(program: Path, systemd: Systemd) -> None:
    environ = {"NOTIFY_SOCKET": systemd.address, "WATCHDOG_USEC": "3600000000"}
    async with systemd, running(program, **environ) as it:
        await it.logged("serving")
        it.process.send_signal(signal.SIGTERM)
        assert await it.process.wait() == 0
        # The next watchdog ping is not due for a quarter of an hour.
        assert sorted([await systemd.told() for _ in range(4)]) == [
            *("READY=1", "STATUS=follower term 7", "STOPPING=1", "WATCHDOG=1")
        ]


async def test_the_watchdog_is_fed_for_as_long_as_the_loop_turns(program: Path, systemd: Systemd) -> None:
    async with systemd, running(program, NOTIFY_SOCKET=systemd.address, WATCHDOG_USEC="40000") as it:
        told = [await systemd.told() for _ in range(8)]
        assert told.count("WATCHDOG=1") >= 6
        await it.logged("serving")


async def test_an_unhealthy_daemon_stops_watchdog_pings_and_says_why(program: Path, systemd: Systemd) -> None:
    environ = {"NOTIFY_SOCKET": systemd.address, "WATCHDOG_USEC": "40000"}
    async with systemd, running(program, "--deed", "ail", **environ) as it:
        await it.logged("not notifying the systemd watchdog")
        assert it.lines[-1]["reason"] == "a sync is overdue"
        it.process.send_signal(signal.SIGTERM)
        assert await it.process.wait() == 0
        told = []
        while "STOPPING=1" not in told:
            told.append(await systemd.told())
        # At most the one ping from before it became unhealthy.
        assert told.count("WATCHDOG=1") <= 1


async def test_sighup_reads_the_log_level_again(program: Path, systemd: Systemd, tmp_path: Path) -> None:
    file = tmp_path / "demo.toml"
    file.write_text('log-level = "info"')
    async with systemd, running(program, "--config-file", str(file), NOTIFY_SOCKET=systemd.address) as it:
        assert [await systemd.told() for _ in range(2)] == ["READY=1", "STATUS=follower term 7"]
        file.write_text('log-level = "debug"\ndeed = "return"')
        it.process.send_signal(signal.SIGHUP)
        await it.logged("reloaded")
        assert it.lines[-1] | {"timestamp": ""} == {
            "event": "reloaded",
            "level": "info",
            "log_level": "debug",
            "waits_for_restart": ["deed"],
            "timestamp": "",
        }
        assert (await systemd.told()).startswith("RELOADING=1\nMONOTONIC_USEC=")
        assert await systemd.told() == "READY=1"
        file.write_text('log-level = "loud"')
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):  # only the last has an effect
            it.process.send_signal(number)
        await it.logged("not reloaded")
        assert f"log-level in {file} must be one of" in str(it.lines[-1]["reason"])
        it.process.send_signal(signal.SIGTERM)
        await it.logged("stopped")
        assert await it.process.wait() == 0


def test_a_new_level_holds_for_loggers_that_exist() -> None:
    stream = io.StringIO()
    set_up_logging("warning", stream=stream)
    try:
        log, bound = structlog.get_logger(), structlog.get_logger().bind(node="n1")
        log.info("one")
        set_level("debug")
        log.debug("two")
        bound.debug("three")
        set_level("error")
        log.warning("four")
        bound.error("five")
    finally:
        structlog.reset_defaults()
    assert [json.loads(line)["event"] for line in stream.getvalue().splitlines()] == ["two", "three", "five"]


async def test_a_dead_notify_socket_is_reported_and_survived(program: Path) -> None:
    async with running(program, NOTIFY_SOCKET="/nonexistent/notify") as it:
        await it.logged("serving")
        assert "cannot notify systemd" in {line["event"] for line in it.lines}
        it.process.send_signal(signal.SIGTERM)
        assert await it.process.wait() == 0


def test_logs_are_json_lines_with_time_and_level(program: Path) -> None:
    ended = run(program, "--deed", "return", "--log-level", "debug")
    lines = [json.loads(line) for line in ended.stderr.splitlines()]
    assert [(line["level"], line["event"]) for line in lines] == [
        *(("info", "starting"), ("debug", "details"), ("info", "stopped"))
    ]
    assert lines[0]["deed"] == "return"
    assert all(line["timestamp"].endswith("Z") for line in lines)
    ended = run(program, "--deed", "return", "--log-level", "warning")
    assert ended.stderr == ""


@pytest.mark.parametrize("no_color", ["", "1"])
def test_logs_are_coloured_on_a_terminal_unless_disabled(program: Path, no_color: str) -> None:
    ours, theirs = pty.openpty()
    with os.fdopen(ours, "rb", buffering=0) as terminal:
        with os.fdopen(theirs, "wb") as far_end:
            subprocess.run(
                [sys.executable, str(program), "--deed", "return"],
                env={**os.environ, "PYTHONPATH": str(ROOT), "NO_COLOR": no_color},
                stderr=far_end,
                timeout=BOUND_S,
                check=False,
            )
        shown = terminal.read(65536).decode()
    assert "starting" in shown
    assert ("\x1b[" in shown) == (not no_color)
