"""Tests of `clientctl` by arguments, output and exit status, on servers in memory."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trio.testing

from clientctl.cli.command import until_stdout_closes
from clientctl.connection import link
from clientctl.connection.shared_link import DIAL_TIMED_OUT
from clientctl.errors import NotDone
from clientctl.tools.failures import describe
from raftd.shared import errors
from raftd.shared.reasons import Reason
from raftd.shared.transport.client.channel import not_connected
from tests.support.session_messages import answered
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.command_line import CommandLine
from tests.unit.clientctl.servers import Network


def test_put_get_del(clientctl: CommandLine) -> None:
    assert clientctl("put", "k", "v") == (0, b"OK\n")
    assert clientctl("get", "k") == (0, b"k\nv\n")
    assert clientctl("get", "k", "--print-value-only") == (0, b"v\n")
    assert clientctl("put", "k", "w", "--prev-kv") == (0, b"OK\nk\nv\n")
    assert clientctl("del", "k", "--prev-kv") == (0, b"1\nk\nw\n")
    assert clientctl("del", "k") == (0, b"0\n")
    assert clientctl.stderr == ""


def test_absent_key_is_status_1_and_an_empty_range_is_not(clientctl: CommandLine) -> None:
    assert clientctl("get", "k") == (1, b"")
    assert clientctl("get", "k", "--count-only") == (1, b"0\n")
    assert clientctl("get", "k", "--prefix") == (0, b"")
    assert clientctl("get", "a", "z") == (0, b"")
    assert clientctl("get", "k", "--from-key", "--count-only") == (0, b"0\n")


def test_ranges(clientctl: CommandLine) -> None:
    for key in ("a", "b1", "b2", "c"):
        clientctl("put", key, key.upper())
    assert clientctl("get", "b", "--prefix", "--keys-only") == (0, b"b1\n\nb2\n\n")
    assert clientctl("get", "a", "b2", "--print-value-only") == (0, b"A\nB1\n")
    assert clientctl("get", "b2", "--from-key", "--print-value-only") == (0, b"B2\nC\n")
    assert clientctl("get", "", "--prefix", "--count-only") == (0, b"4\n")
    assert clientctl("get", "", "--prefix", "--limit", "1") == (0, b"a\nA\n")
    newest = ("get", "", "--prefix", "--sort-by", "MODIFY", "--order=DESCEND", "--limit=1", "--consistency=s")
    assert clientctl(*newest) == (0, b"c\nC\n")
    assert clientctl("get", "c", "--rev", "4") == (1, b"")
    assert clientctl("del", "b", "--prefix") == (0, b"2\n")


def test_values_may_be_any_bytes(clientctl: CommandLine) -> None:
    data = bytes(range(256)) + b"\n"
    assert clientctl("put", "k", stdin=data) == (0, b"OK\n")
    assert clientctl("get", "k", "--print-value-only") == (0, data + b"\n")
    argument = os.fsdecode(b"\xff\xfe")
    assert clientctl("put", argument, argument) == (0, b"OK\n")
    assert clientctl("get", argument) == (0, b"\xff\xfe\n\xff\xfe\n")
    assert clientctl("get", argument, "--hex") == (0, b"\\xff\\xfe\n\\xff\\xfe\n")


def test_values_that_look_like_flags(clientctl: CommandLine) -> None:
    assert clientctl("put", "k", "--", "-v")[0] == 0
    assert clientctl("put", "--", "-k", "--prev-kv")[0] == 0
    assert clientctl("get", "--", "-k") == (0, b"-k\n--prev-kv\n")
    assert clientctl("put", "k", "-v")[0] == 2


def test_ignore_value(clientctl: CommandLine) -> None:
    clientctl("put", "k", "v")
    assert clientctl("put", "k", "--ignore-value") == (0, b"OK\n")
    assert clientctl("put", "k", "w", "--ignore-value")[0] == 2
    assert clientctl("put", "absent", "--ignore-value")[0] == 3
    assert "key not found" in clientctl.stderr


def test_json(clientctl: CommandLine) -> None:
    _, out = clientctl("put", "k", "v", "-w", "json")
    header = {"cluster_id": 193, "member_id": 1, "revision": 2, "raft_term": 7}
    assert json.loads(out) == {"header": header}
    status, out = clientctl("-w=json", "get", "k")
    pair = {"key": "aw==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "dg=="}
    assert (status, json.loads(out)) == (0, {"header": header, "kvs": [pair], "count": 1})
    status, out = clientctl("get", "absent", "--write-out=json")
    assert (status, json.loads(out)) == (1, {"header": header})


def test_tables(clientctl: CommandLine) -> None:
    _, out = clientctl("put", "k", "v", "--prev-kv", "-w", "table")
    assert b"REVISION" in out
    _, out = clientctl("get", "k", "-w", "table")
    assert b"|   k |     v |" in out
    _, out = clientctl("del", "k", "-w", "table", "--prev-kv")
    assert b"| DELETED |" in out


SCRIPT = b"""\
version("k") = "0"

put k "a b"
get k
del absent

get k --prefix --keys-only
put k c --prev-kv

"""


def test_txn(clientctl: CommandLine) -> None:
    assert clientctl("txn", stdin=SCRIPT) == (0, b"SUCCESS\n\nOK\n\nk\na b\n\n0\n")
    assert clientctl("txn", stdin=SCRIPT) == (1, b"FAILURE\n\nk\n\n\nOK\nk\na b\n")
    status, out = clientctl("txn", "-w", "json", stdin=b"\nget k\n\n\n")
    reply = json.loads(out)
    assert (status, reply["succeeded"]) == (0, True)
    assert reply["responses"][0]["Response"]["ResponseRange"]["count"] == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("ending", ["\n\n", "\n", "", "\t\n \t\n"])
def test_scripts_as_editors_save_them(
    clientctl: CommandLine, encoding: str, newline: str, ending: str
) -> None:
    script = f'version("ä") = "0"\n \n\tput ä\t"ö"\n\nget ä{ending}'
    encoded = script.replace("\n", newline).encode(encoding)
    assert clientctl("txn", stdin=encoded) == (0, b"SUCCESS\n\nOK\n")
    assert clientctl("txn", stdin=encoded) == (1, "FAILURE\n\nä\nö\n".encode())


def test_bytes_in_a_script_and_in_a_value_stay_as_they_are(clientctl: CommandLine) -> None:
    assert clientctl("txn", stdin=b"\nput \xfe\xff \xff\xfe\r\n\n")[0] == 0
    assert clientctl("get", "--prefix", "") == (0, b"\xfe\xff\n\xff\xfe\n")
    for value in (b"\xef\xbb\xbfv\r\n", b"\xff\xfev\0", b"\0\n"):
        assert clientctl("put", "k", stdin=value) == (0, b"OK\n")
        assert clientctl("get", "k", "--print-value-only") == (0, value + b"\n")


def test_txn_asks_for_its_sections(clientctl: CommandLine) -> None:
    assert clientctl("txn", "-i", stdin=b"\n\n\n") == (0, b"SUCCESS\n")
    asked = "compares:\nsuccess requests (get, put, del):\nfailure requests (get, put, del):\n"
    assert clientctl.stderr == asked


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        (b"nonsense\n\n\n\n", "malformed comparison: nonsense"),
        (b"\nfly k\n\n\n", "not put, get or del: fly k"),
        (b"\nput k\n\n\n", "put needs a value"),
        (b"\nget k --bogus\n\n\n", "no such option"),
        (b"\nget k\n", "ended before"),
        (b"", "ended before"),
        *(
            ("\nput k v\n\n\n".encode(encoding), "the input is not UTF-8 text; save it as UTF-8")
            for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")
        ),
    ],
)
def test_a_malformed_txn_is_not_sent(clientctl: CommandLine, script: bytes, complaint: str) -> None:
    assert clientctl("txn", stdin=script) == (2, b"")
    assert complaint in clientctl.stderr
    assert clientctl.node.writes == clientctl.node.reads == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["bogus"],
        ["get"],
        ["put"],
        ["get", "a", "b", "c"],
        ["get", "k", "--limit=-1"],
        ["get", "k", "--rev=x"],
        ["get", "k", "--consistency", "x"],
        ["get", "k", "--sort-by", "x"],
        ["get", "k", "m", "--prefix"],
        ["get", "k", "--prefix", "--from-key"],
        ["get", "k", "--keys-only", "--count-only"],
        ["get", "k", "--print-value-only", "-w", "json"],
        ["get", "k", "-w", "xml"],
        ["get", "k", "--timeout", "soon"],
        ["get", "k", "--timeout", "-1s"],
        ["get", "k", "--endpoints", "nowhere"],
        ["get", "k", "--endpoints", ","],
        ["txn", "-w", "table"],
        ["get", "k", "--endpoints"],
        ["endpoint"],
        ["endpoint", "bogus"],
        ["endpoint", "--endpoints", "nowhere", "status"],
        ["lease", "grant"],
        ["lease", "grant", "99999999999999999999"],
        ["completion"],
        ["--endpoints", "127.0.1.1:1"],
        ["get", "k", "--config-file", "/absent.toml"],
    ],
)
def test_wrong_usage_is_status_2_and_sends_nothing(clientctl: CommandLine, arguments: list[str]) -> None:
    assert clientctl(*arguments) == (2, b"")
    [line] = clientctl.stderr.splitlines()
    assert line.startswith("clientctl: ")
    assert line.endswith(" --help")
    assert clientctl.node.dialled == 0


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("put", "put: missing argument KEY; see clientctl put --help"),
        ("bogus", "no such command 'bogus'; see clientctl --help"),
        ("lease grant", "lease grant: missing argument TTL; see clientctl lease grant --help"),
        ("endpoint", "endpoint: missing command; see clientctl endpoint --help"),
        (
            "get k m --prefix",
            "get: RANGE_END cannot be given with --prefix or --from-key; see clientctl get --help",
        ),
        (
            "put k v --ignore-value",
            "put: does not take a value when --ignore-value is set; see clientctl put --help",
        ),
    ],
)
def test_wrong_usage_is_one_line_that_says_what_to_do(
    clientctl: CommandLine, line: str, complaint: str
) -> None:
    assert clientctl(*line.split()) == (2, b"")
    assert clientctl.stderr == f"clientctl: {complaint}\n"


def test_a_put_whose_answer_is_lost_is_status_5_and_is_done(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 87: "wrong usage" or "not done" would have a script put it again."""
    with open("/dev/full", "w") as full, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", full)
        assert clientctl("put", "k", "v")[0] == 5
    assert clientctl.stderr.startswith("Error: done, but the answer could not be shown: ")
    assert clientctl("get", "k") == (0, b"k\nv\n")


def test_global_flags_may_appear_anywhere(clientctl: CommandLine) -> None:
    assert clientctl("endpoint", "--endpoints", "127.0.1.1:1", "status")[1].startswith(b"127.0.1.1:1, 1, ")
    order = (
        "--endpoints=127.0.1.2:1",
        "endpoint",
        "--endpoints=127.0.1.3:1",
        "status",
        "--endpoints=127.0.1.1:1",
    )
    assert clientctl(*order)[1].startswith(b"127.0.1.1:1, 1, ")
    assert clientctl("-w", "json", "member", "-w", "table", "list")[1].startswith(b"+---")


def test_version_flag(clientctl: CommandLine) -> None:
    status, out = clientctl("--version")
    assert status == 0
    assert out == b"clientctl " + clientctl("version")[1].splitlines()[0].split()[-1] + b"\n"


def test_certainly_not_done_is_status_3(clientctl: CommandLine) -> None:
    assert clientctl("put", "", "v") == (3, b"")
    assert clientctl.stderr == "Error: etcdserver: key is not provided\n"
    assert clientctl("get", "k", "--rev=99")[0] == 3
    assert "future revision" in clientctl.stderr
    clientctl.node.up = False
    assert clientctl("put", "k", "v", "--dial-timeout=10ms") == (3, b"")
    assert "failed to connect" in clientctl.stderr
    assert clientctl("get", "k", "--timeout=50ms")[0] == 3
    assert clientctl("member", "list", "--timeout=50ms")[0] == 3


def test_unknown_outcome_is_status_4_and_says_so(clientctl: CommandLine) -> None:
    """Hazard 87."""
    answer = clientctl.node.answer

    def answer_registrations_only(request: object) -> object:
        reply = answer(request)
        clientctl.node.silent = any(result.session for result in answered(reply).results)
        return reply

    if clientctl.node.sessions:
        clientctl.node.answer = answer_registrations_only
    else:
        clientctl.node.silent = True
    assert clientctl("put", "k", "v", "--timeout=300ms") == (4, b"")
    assert "outcome unknown" in clientctl.stderr


def test_endpoint_status(clientctl: CommandLine) -> None:
    line = b"127.0.0.1:2379, 1, 3.6.8, 20 kB, true, false, 0, 1, 0, \n"
    assert clientctl("endpoint", "status") == (0, line)
    status, out = clientctl("endpoint", "status", "-w", "json")
    (found,) = json.loads(out)
    assert (status, found["Endpoint"], found["Status"]["dbSize"]) == (0, "127.0.0.1:2379", 20480)
    assert clientctl("endpoint", "status", "--cluster")[1].startswith(b"http://127.0.1.1:1, 1, ")
    status, out = clientctl("endpoint", "status", "--endpoints", "127.0.1.1:1,127.0.1.2:1,http://127.0.1.1:1")
    assert (status, out.count(b"\n")) == (3, 2)
    assert "Failed to get the status of endpoint 127.0.1.2:1" in clientctl.stderr


def test_endpoint_health(clientctl: CommandLine) -> None:
    status, out = clientctl("endpoint", "health")
    assert status == 0
    assert out.startswith(b"127.0.0.1:2379 is healthy: successfully committed proposal: took = ")
    status, out = clientctl("endpoint", "health", "--endpoints=127.0.1.1:1,127.0.1.2:1", "-w", "json")
    answers = {answer["endpoint"]: answer["health"] for answer in json.loads(out)}
    assert (status, answers) == (3, {"127.0.1.1:1": True, "127.0.1.2:1": False})
    clientctl.node.refuses_reads = errors.UNAVAILABLE
    assert clientctl("endpoint", "health") == (3, b"")
    assert "127.0.0.1:2379 is unhealthy" in clientctl.stderr
    assert b"|  false |" in clientctl("endpoint", "health", "-w", "table")[1]


def test_member_list_and_version(clientctl: CommandLine) -> None:
    assert clientctl("member", "list") == (0, b"1, started, n1, , http://127.0.1.1:1, false\n")
    status, out = clientctl("version")
    assert status == 0
    assert out.startswith(b"clientctl version: ")
    assert out.endswith(b"API version: 3.6\n")
    assert clientctl("member", "list", "-w", "table")[1].startswith(b"+---")


def test_settings_come_from_flag_environment_file_default(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """In this order of precedence. A flag after the command takes precedence over one before it."""
    file = tmp_path / "settings.toml"
    file.write_text(
        'write-out = "json"\nendpoints = ["127.0.1.1:1", "127.0.1.2:1"]\n'
        '"command-timeout" = "2s"\nhex = false\n'
    )
    assert clientctl("put", "k", "v") == (0, b"OK\n")
    assert clientctl("--config-file", str(file), "get", "k")[1].startswith(b"{")
    monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(file))
    assert clientctl("get", "k")[1].startswith(b"{")
    monkeypatch.setenv("CLIENTCTL_WRITE_OUT", "table")
    assert clientctl("get", "k")[1].startswith(b"+")
    assert clientctl("-w", "simple", "get", "k") == (0, b"k\nv\n")
    assert clientctl("-w", "json", "get", "k", "-w", "simple") == (0, b"k\nv\n")
    monkeypatch.setenv("CLIENTCTL_ENDPOINTS", "127.0.1.1:1")
    assert clientctl("endpoint", "status", "-w=simple")[1].startswith(b"127.0.1.1:1, ")
    monkeypatch.setenv("CLIENTCTL_HEX", "true")
    assert clientctl("get", "k", "-w=simple") == (0, b"\\x6b\n\\x76\n")
    monkeypatch.setenv("CLIENTCTL_GET_PREFIX", "true")
    assert clientctl("get", "", "-w=simple")[0] == 0


@pytest.mark.parametrize("encoding", ["utf-8-sig"])
def test_config_files_as_editors_save_them(clientctl: CommandLine, tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_bytes('\r\nwrite-out\t= "JSON"\r\n'.encode(encoding))
    assert clientctl("--config-file", str(file), "get", "k")[1].startswith(b"{")


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("endpoints = ", "Invalid value"),
        ('bogus = "x"', "unknown setting 'bogus'"),
        ('timeout = "never"', "timeout: 'never' is not"),
        ('timeout = "1s"\ncommand-timeout = "2s"', "given twice"),
        ('endpoints = "here"', "expected HOST:PORT"),
        ("[endpoints]\na = 1", "endpoints"),
        ('hex = "maybe"', "neither true nor false"),
    ],
)
def test_a_bad_config_file_is_named(
    clientctl: CommandLine, tmp_path: Path, text: str, complaint: str
) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(text)
    assert clientctl("get", "k", "--config-file", str(file)) == (2, b"")
    assert complaint in clientctl.stderr
    assert str(file) in clientctl.stderr


@pytest.mark.parametrize("text", ['user = "ann:secret"', 'user = "ann"\npassword = "secret"'])
def test_a_password_that_others_may_read_is_named(clientctl: CommandLine, tmp_path: Path, text: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(text)
    for mode, is_named in ((0o644, True), (0o600, False)):
        file.chmod(mode)
        clientctl("get", "k", "--config-file", str(file))
        assert clientctl.stderr.count(f"{file} contains a password") == is_named
        assert "secret" not in clientctl.stderr


@pytest.mark.parametrize(
    ("file", "variables", "flags", "is_asked"),
    [
        ({"user": "ann", "password": "a"}, {}, ["--user", "joe"], True),
        ({"user": "ann", "password": "a"}, {"USER": "joe"}, [], True),
        ({}, {"USER": "ann", "PASSWORD": "a"}, ["--user", "joe"], True),
        ({"user": "ann", "password": "a"}, {}, ["--user", "ann"], False),
        ({"password": "a"}, {}, ["--user", "joe"], False),
        ({}, {"PASSWORD": "a"}, ["--user", "joe"], False),
        ({"user": "ann"}, {"PASSWORD": "a"}, [], False),
    ],
)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_password_applies_only_to_the_user_from_the_same_source(
    clientctl: CommandLine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    file: dict[str, str],
    variables: dict[str, str],
    flags: list[str],
    is_asked: bool,
    is_first: bool,
) -> None:
    settings = tmp_path / "settings.toml"
    settings.write_text("".join(f'{name} = "{value}"\n' for name, value in file.items()))
    settings.chmod(0o600)
    monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(settings))
    for name, value in variables.items():
        monkeypatch.setenv(f"CLIENTCTL_{name}", value)
    status, _ = clientctl(*flags, "get", "k") if is_first else clientctl("get", "k", *flags)
    assert (status == 2) is is_asked
    assert ("needs a password" in clientctl.stderr) is is_asked


async def test_a_watch_ends_with_the_reader_of_its_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    """`watch k | head -1` ends without another event."""
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as stdout:
        monkeypatch.setattr(sys, "stdout", stdout)
        with trio.fail_after(BOUND_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(until_stdout_closes, trio.sleep_forever)
                await trio.testing.wait_all_tasks_blocked()
                os.close(reader)


def test_one_clear_line_if_no_server_is_reached(clientctl: CommandLine) -> None:
    assert clientctl("get", "k", "--endpoints", "127.0.1.2:1", "--dial-timeout=10ms") == (3, b"")
    assert clientctl.stderr == "Error: failed to connect to 127.0.1.2:1: refused\n"


def test_why_no_server_was_reached_is_reported_once() -> None:
    for cause, shown in (
        (not_connected("h:1", Reason.CONNECTION_REFUSED, "refused"), "failed to connect to h:1: refused"),
        (not_connected("h:1", Reason.HANDSHAKE_FAILED, "unknown ca"), "failed to connect to h:1: unknown ca"),
        (errors.NO_LEADER.status(), "etcdserver: no leader"),
        (errors.STOPPING.status(), "no connection: h:1: the server is stopping"),
    ):
        assert describe(NotDone.from_status(DIAL_TIMED_OUT.status().because(cause.at("h:1")))) == shown


def test_control_characters_do_not_break_a_table(clientctl: CommandLine) -> None:
    clientctl("put", "a\tb\x1b[31m", "line\nline")
    rows = clientctl("get", "", "--prefix", "-w", "table")[1].splitlines()
    assert len({len(row) for row in rows}) == 1
    assert b"a\\tb\\x1b[31m | line\\nline" in rows[3]


def test_an_interrupt_leaves_no_connection_open(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C comes after a connection was opened, and before the block that closes it."""
    opened, closed = [], []

    class InterruptedDial:
        def __init__(self, address: str) -> None:
            self._context = Network({address: clientctl.node}).dial(address)

        async def __aenter__(self) -> object:
            link = await self._context.__aenter__()
            opened.append(self)
            signal.raise_signal(signal.SIGINT)
            return link

        async def __aexit__(self, *error: object) -> object:
            closed.append(self)
            return await self._context.__aexit__(*error)

    monkeypatch.setattr(link, "dial", InterruptedDial)
    for subcommand in (["get", "k"], ["lease", "keep-alive", "1"], ["watch", "k"], ["lock", "k"]):
        assert clientctl(*subcommand) == (130, b"")
        assert "interrupted" in clientctl.stderr
    assert clientctl("etcdctl", "watch", "k") == (130, b"")
    assert clientctl.stderr == "", "it is the usual end of a watch"
    assert len(opened) == 5
    assert closed == opened


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("shell", "status", "complaint"),
    [
        ("{clientctl} version | true; exit ${{PIPESTATUS[0]}}", 0, ""),
        (
            "{clientctl} version > /dev/full",
            5,
            "done, but the answer could not be shown: standard output: No",
        ),
        ("{clientctl} version >&-", 5, "standard output is closed"),
        ("{clientctl} --version > /dev/full", 5, "No space left on device"),
        ("{clientctl} put k <&-", 2, "standard input is closed"),
    ],
)
def test_streams_that_do_not_work(shell: str, status: int, complaint: str) -> None:
    command = shell.format(clientctl=f"{sys.executable} -m clientctl.main")
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert complaint in done.stderr
    assert "Traceback" not in done.stderr


def test_help_needs_neither_trio_nor_grpc() -> None:
    """They take most of the time that the program needs to start."""
    program = (
        "import sys; from clientctl.main import run\n"
        "run(['put', '--help']); print(*sys.modules, file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    loaded = set(done.stderr.split())
    assert "Set KEY to VALUE" in done.stdout
    assert not loaded & {"trio", "grpc", "asyncio", "google.protobuf", "structlog", "rich", "uvloop"}


def test_a_whole_put_loads_nothing_that_is_not_needed() -> None:
    program = (
        "import sys; from clientctl.main import run\n"
        "run(['--endpoints=127.0.0.1:1', '--dial-timeout=1ms', 'put', 'k', 'v'])\n"
        "print(*sys.modules, file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    loaded = set(done.stderr.split())
    assert "trio" in loaded
    assert not loaded & {
        "structlog",
        "rich",
        "importlib.metadata",
        "lmdb",
        "cryptography",
        "grpc",
        "asyncio",
        "raftd.shared.pb.auth_pb2",
    }
    ours = {name for name in loaded if name.startswith("raftd.")}
    assert ours == {name for name in ours if name.startswith("raftd.shared")}


def test_a_typed_file_wins_over_the_environment(clientctl, tmp_path, monkeypatch):
    (file := tmp_path / "test.toml").write_text('endpoints = "127.0.1.1:1"\n')
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.1.2:1")
    monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(tmp_path / "absent.toml"))
    for arguments in (
        ["--config-file", file, "endpoint", "status"],
        ["endpoint", "status", "--config-file", file],
    ):
        assert clientctl(*map(str, arguments))[1].startswith(b"127.0.1.1:1, ")


@pytest.mark.parametrize(
    "arguments",
    [("lock", "", "true"), ("elect", "", "me"), ("elect", "", "-l"), ("--config-file=", "get", "k")],
)
def test_an_empty_name_is_refused(clientctl, arguments):
    assert clientctl(*arguments) == (2, b"")
    assert clientctl.node.dialled == 0


@pytest.mark.parametrize("wait", ["nan", "-1", ""])
def test_a_wait_that_is_no_duration_is_refused(clientctl, wait):
    assert clientctl("lock", "job", "--wait", wait, "--", "true") == (2, b"")
    assert clientctl.node.dialled == 0


@pytest.mark.parametrize("space", ["\u3000", "\u00a0", "\u2003", "\x1f"])
def test_a_transaction_keeps_a_space_that_ends_a_key(clientctl, space):
    clientctl("put", "ann", "real")
    clientctl("put", f"ann{space}", "typo")
    assert clientctl("txn", stdin=f"\ndel ann{space}\r\n\n\n".encode())[0] == 0
    assert clientctl("get", "ann", "--prefix", "--print-value-only") == (0, b"real\n")
