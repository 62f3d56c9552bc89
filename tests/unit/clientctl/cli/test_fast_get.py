"""Tests of `clientctl get` by the fast start: it loads little, and does what the whole application does."""

import sys
from collections.abc import Mapping

import pytest
import trio

from clientctl.cli.fast_start import call as blocking
from clientctl.cli.fast_start.arguments import read_arguments
from clientctl.cli.fast_start.get import _FLAGS, get, range_request
from clientctl.cli.fast_start.limits import FAST_START_READ_KEYS_MAX
from clientctl.cli.fast_start.plain_messages import PlainRange
from clientctl.cli.keys.kv import TXN_LINES
from clientctl.cli.output import replies
from clientctl.cli.output.ranges import range_output, whole
from clientctl.cli.settings import Settings
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.unit.clientctl.served import served
from tests.unit.clientctl.servers import Node, Store

NOT_LOADED = {
    *("click", "trio", "google.protobuf", "raftd.shared.pb.rpc_pb2", "hpack", "msgpack", "msgspec", "grpc"),
    *("asyncio", "dataclasses", "inspect", "json", "logging", "ssl", "subprocess", "tempfile", "tomllib"),
}
"""Each of these would add several per cent to the time of the command."""


def filled(*keys: str) -> Node:
    node = Node(Store())
    for key in keys:
        node.unary("Put", rpc_pb2.PutRequest(key=key.encode(), value=key.upper().encode()))
    return node


async def test_it_loads_nothing_that_takes_long() -> None:
    program = (
        "import sys; before = set(sys.modules)\n"
        "from clientctl.main import run\n"
        "status = run(sys.argv[1:])\n"
        "print(status, *sys.modules.keys() - before, file=sys.stderr)"
    )
    async with served(filled("a", "b")) as address:
        done = await trio.run_process(
            [sys.executable, "-c", program, "--endpoints", address, "get", "", "--prefix"],
            capture_stdout=True,
            capture_stderr=True,
        )
    status, *loaded = done.stderr.decode().split()
    assert (status, done.stdout) == ("0", b"a\nA\nb\nB\n")
    assert not NOT_LOADED & set(loaded)


async def test_status_and_output(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    async def run(*arguments: str, **variables: str) -> tuple[int | None, bytes]:
        status = await trio.to_thread.run_sync(get, ["get", *arguments], {**endpoints, **variables})
        return status, capfdbinary.readouterr().out

    async with served(filled("a", "b", "c")) as address:
        endpoints = {"CLIENTCTL_ENDPOINTS": address}
        assert await run("a") == (0, b"a\nA\n")
        assert await run("absent") == (1, b"")
        assert await run("absent", "--prefix") == (0, b"")
        assert await run("", "--prefix", "--order=descend", "--keys-only") == (0, b"c\n\nb\n\na\n\n")
        assert await run("a", "c", "-w", "simple", CLIENTCTL_WRITE_OUT="json") == (0, b"a\nA\nb\nB\n")
        assert await run("a", "--from-key", "--count-only") == (0, b"3\n")
        endpoints = {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": address, "ETCDCTL_HEX": ""}
        assert await run("a", ETCDCTL_WRITE_OUT="json", CLIENTCTL_WRITE_OUT="simple") == (0, b"a\nA\n")
        assert await run("a", ETCDCTL_DEBUG="true") == (None, b"")
        # An error, whose words the application finds.
        assert await run("a", "--rev=99") == (None, b"")


async def test_a_large_range_is_left_to_the_application(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    async with served(filled(*(f"{number:04}" for number in range(FAST_START_READ_KEYS_MAX + 1)))) as address:

        async def status(*arguments: str) -> int | None:
            return await trio.to_thread.run_sync(get, ["--endpoints", address, "get", *arguments], {})

        assert await status("", "--prefix") is None
        assert capfdbinary.readouterr().out == b""
        assert await status("0001", "--from-key") == 0
        assert await status("", "--prefix", f"--limit={FAST_START_READ_KEYS_MAX}") == 0


@pytest.mark.parametrize(
    "line",
    [
        "get k",
        "get k m",
        "get -- -k",
        "get k -- --prefix",
        "get - --from-key",
        "get k --prefix --limit 5 --rev=7 --keys-only",
        "get --limit 3 k --limit=4",
        "get k --count-only --consistency s",
        "get k --consistency=linearizable --print-value-only",
        "get k --from-key --sort-by modify --order descend",
        "get k --prefix --sort-by key --order=ascend",
        "get ä",
    ],
)
def test_the_request_is_the_same_as_the_applications(line: str) -> None:
    arguments = line.split()
    given = read_arguments(arguments, {}, "get", _FLAGS)
    assert given is not None
    plain = range_request(given)
    assert plain is not None
    command = TXN_LINES["get"]
    with command.make_context("get", arguments[1:]) as context:
        expected: rpc_pb2.RangeRequest = command.invoke(context)
    assert plain.serialized() == expected.SerializeToString()


@pytest.mark.parametrize(
    ("line", "variables"),
    [
        ("", {}),
        ("get", {}),
        ("put k v", {}),
        ("get --help", {}),
        ("--version", {}),
        ("-- get k", {}),
        ("get k m n", {}),
        ("get k --bogus", {}),
        ("get k --limit", {}),
        ("get k --limit=-1", {}),
        ("get k --limit=x", {}),
        ("get k --prefix=true", {}),
        ("get k --order none", {}),
        ("get k m --prefix", {}),
        ("get k --prefix --from-key", {}),
        ("get k --keys-only --count-only", {}),
        ("get k --print-value-only -w json", {}),
        ("get k --timeout soon", {}),
        ("--limit 1 get k", {}),
        ("get k", {"CLIENTCTL_GET_PREFIX": "true"}),
        ("get k", {"CLIENTCTL_TIMEOUT": "soon"}),
        ("get k", {"_CLIENTCTL_COMPLETE": "bash_complete"}),
    ],
)
def test_unusual_arguments_are_left_to_click(
    monkeypatch: pytest.MonkeyPatch, line: str, variables: Mapping[str, str]
) -> None:
    def fail(*_: object) -> None:
        raise AssertionError("a call was made")

    monkeypatch.setattr("clientctl.cli.fast_start.get.call", fail)
    assert get(line.split(), variables) is None


def test_without_certificates_only_loopback_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    connected = []

    def attempt(family, target, *_):
        connected.append(target[0])
        raise ConnectionRefusedError
        yield

    monkeypatch.setattr("clientctl.cli.fast_start.dialling._attempt", attempt)
    for endpoint in ("192.0.2.1:1", "127.example:1", "https://127.0.0.1:1"):
        assert blocking.call(Settings(endpoints=(endpoint,)), "/", b"") is None
    assert blocking.call(Settings(cert="client.crt"), "/", b"") is None
    assert not connected
    for endpoint in ("127.0.0.1:1", "http://localhost:1", "[::1]:1"):
        blocking.call(Settings(endpoints=(endpoint,)), "/", b"")
        assert connected.pop() in ("127.0.0.1", "::1")
        connected.clear()
    for endpoint in ("192.0.2.1:1", "198.51.100.1:1"):
        blocking.call(Settings(endpoints=(endpoint,), plaintext_networks="192.0.2.0/24"), "/", b"")
    assert connected == ["192.0.2.1"]


PAIRS = [
    kv_pb2.KeyValue(
        key=b"k", create_revision=2, mod_revision=1 << 40, version=1, value=b"v\n", lease=1 << 62
    ),
    kv_pb2.KeyValue(key=b"\xff", create_revision=4, mod_revision=4, version=1),
]


@pytest.mark.parametrize("write_out", ["simple", "json", "table"])
@pytest.mark.parametrize(
    "reply",
    [
        rpc_pb2.RangeResponse(),
        rpc_pb2.RangeResponse(kvs=PAIRS, count=2),
        rpc_pb2.RangeResponse(kvs=PAIRS[:1], more=True, count=300),
    ],
)
def test_plain_messages_look_the_same(write_out: str, reply: rpc_pb2.RangeResponse) -> None:
    reply.header.revision = 300
    header = rpc_pb2.RangeResponse(header={"cluster_id": (1 << 64) - 1, "member_id": 1, "raft_term": 9})
    # A server may send the header in two parts, and a later one fields that are not known here.
    message = header.SerializeToString() + reply.SerializeToString() + b"\x78\x01\x7d1234"
    merged = rpc_pb2.RangeResponse.FromString(message)
    settings = Settings(write_out=write_out)

    def shown(page: PlainRange | rpc_pb2.RangeResponse) -> bytes:
        return whole(range_output(settings, values_only=False, count_only=False), page)

    assert shown(PlainRange(message)) == shown(merged)
    if write_out == "json":
        assert shown(merged) == replies.json_line(replies.json_value(merged))
