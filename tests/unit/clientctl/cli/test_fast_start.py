"""The fast start: short commands load little, and repeat nothing when they hand over to the full client."""

import subprocess
import sys
from contextlib import nullcontext

import pytest
import trio
from trio.testing import MockClock

from clientctl import sync
from clientctl.cli.fast_start import connection, dialling
from clientctl.cli.fast_start import session as fast_session
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.connection.link import MAINTENANCE
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.main import run
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.lineage import OTHER_LINEAGE
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import NOSPACE, AlarmRequest, RangeRequest, RangeResponse
from raftd.shared.pb.session_pb2 import Registered, Reply, Request
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.testing import Cluster
from tests.support.session_messages import asked
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.served import served
from tests.unit.clientctl.servers import Network, Node, Store

PATIENT = (f"--timeout={BOUND_S}", f"--dial-timeout={BOUND_S}")


@pytest.fixture(scope="module")
def node():
    with Cluster() as cluster:
        yield cluster.endpoint


class Forgetful(Node):
    """Loses the connection after it has executed a put, instead of answering. `lost` counts these."""

    losses_max = 1
    lost = 0

    def answer(self, request: Request) -> Reply:
        reply = super().answer(request)
        kinds = [command.kind for batch in asked(request).batches for command in batch.commands]
        if Kind.PUT in kinds and self.lost < self.losses_max:
            self.lost += 1
            raise Status(errors.UNAVAILABLE, "connection lost")
        return reply


def pairs(node: Node) -> list[KeyValue]:
    reply = node.unary("Range", RangeRequest(key=b"\0", range_end=b"\0"))
    assert isinstance(reply, RangeResponse)
    return list(reply.kvs)


@pytest.mark.sample(first=2)
@pytest.mark.parametrize(
    "line",
    [
        *("put k v --ttl 60", "endpoint status", "get k --prefix -w json", "del k", "txn", "compaction 1"),
        *("member list", "endpoint health", "alarm list", "lease grant 60", "lease list", "role add r"),
        *("put new v --if-absent", "del none --if-mod-rev 0", "ls --tree", "get k --raw"),
    ],
)
def test_a_short_command_loads_neither_trio_nor_other_commands(node, line):
    program = (
        "import sys; from clientctl.main import _import_lazily, run; _import_lazily()\n"
        f"from clientctl.cli.fast_start import connection; connection.FAST_START_CALL_S = {BOUND_S}\n"
        "print(run(sys.argv[1:]), *sys.modules, file=sys.stderr)"
    )
    arguments = [sys.executable, "-c", program, f"--endpoints={node}", *PATIENT, *line.split()]
    with sync.Client(node, timeout=BOUND_S) as client:
        client.put("k", "v")
    done = subprocess.run(arguments, input="\nput k v\n\n\n", capture_output=True, text=True, check=True)
    status, *loaded = done.stderr.split()
    assert status == "0"
    assert not {"trio", "cryptography", "grpc", "clientctl.cli.backup.backup"} & set(loaded)


def test_a_large_reply_is_fetched_once(monkeypatch, capfdbinary):
    monkeypatch.setattr(connection, "FAST_START_CALL_S", BOUND_S)
    monkeypatch.delattr("clientctl.cli.fast_start.driver.run_on_trio")
    with Cluster() as cluster:
        for number in range(8):
            cluster.client().put(f"k{number}", bytes(1 << 20))
        assert (
            run([f"--endpoints={cluster.endpoint}", *PATIENT, "get", "k", "--prefix", "--sort-by=modify"])
            == 0
        )
    assert len(capfdbinary.readouterr().out) > 8 << 20


@pytest.mark.parametrize("lost", ["request", "reply"])
def test_a_hand_over_at_any_step_repeats_no_write_and_no_output(node, monkeypatch, capfd, lost):
    monkeypatch.setattr(connection, "FAST_START_CALL_S", BOUND_S)
    monkeypatch.setattr("clientctl.connection.page_reader.PAGE_KEYS_FIRST", 1)
    send, left = connection.BlockingConnection.send, 0

    def failing_send(self, message, **options):
        nonlocal left
        left -= 1
        if left or lost == "reply":
            send(self, message, **options)
        if not left:
            if lost == "reply":
                self.receive()
            raise ConnectionResetError

    def shown(line, failing_step):
        nonlocal left
        left = failing_step
        status = run([f"--endpoints={node}", *PATIENT, *line.split()])
        assert left <= 0, "it has fewer steps"
        return status, capfd.readouterr().out

    monkeypatch.setattr(connection.BlockingConnection, "send", failing_send)
    with sync.Client(node, timeout=BOUND_S) as client:
        for step in range(1, 7):
            leases = len(client.leases().leases)
            assert shown(f"put {lost}/{step} v --ttl 600", step) == (0, "OK\n")
            assert (client.get(f"{lost}/{step}").kvs[0].version, len(client.leases().leases)) == (
                1,
                leases + 1,
            )
        for step in (1, 2):
            assert shown(f"get {lost}/ --prefix --print-value-only", step) == (0, "v\n" * 6)
            status, lines = shown(f"endpoint health --endpoints={node},http://{node}", 3 * step)
            assert (status, lines.count("is healthy")) == (0, 2)
    assert shown(f"role add {lost}-1", 1) == (0, f"Role {lost}-1 created\n")
    assert shown(f"role add {lost}-2", 2) == (4, ""), "without a session, it must not be sent again"
    assert shown(f"role add {lost}-1", 0) == (3, "")


def lose_replies(monkeypatch, is_lost):
    call = connection.BlockingConnection.call

    def slow_call(self, method, request, *others):
        reply = call(self, method, request, *others)
        if is_lost(request):
            raise TimeoutError
        return reply

    monkeypatch.setattr(connection, "FAST_START_CALL_S", BOUND_S)
    monkeypatch.setattr(connection.BlockingConnection, "call", slow_call)


def test_an_alarm_that_is_slow_to_clear_is_listed(monkeypatch, capfd):
    async def activate(endpoint):
        async with Client([endpoint], timeout=BOUND_S) as client:
            member = (await client.status(endpoint)).header.member_id
            request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=NOSPACE)
            await client.call_once(MAINTENANCE["Alarm"], request)

    lose_replies(monkeypatch, lambda request: getattr(request, "action", 0) == AlarmRequest.DEACTIVATE)
    with Cluster() as cluster:
        trio.run(activate, cluster.endpoint)
        assert run([f"--endpoints={cluster.endpoint}", *PATIENT, "alarm", "disarm"]) == 0
    assert "alarm:NOSPACE" in capfd.readouterr().out


def test_a_failed_sign_in_fails_the_step_that_has_handed_over(node, monkeypatch, capfd):
    async def sign_in(client):
        raise NotDone(*errors.TIMEOUT)

    with sync.Client(node, timeout=BOUND_S) as client:
        client.put("page/1", "v")
        client.put("page/2", "v")
    lose_replies(monkeypatch, lambda request: request.revision or request.count_only)
    monkeypatch.setattr("clientctl.connection.page_reader.PAGE_KEYS_FIRST", 1)
    monkeypatch.setattr("clientctl.cli.keys.kv.is_read_by_person", lambda **_: True)
    monkeypatch.setattr("clientctl.cli.connecting.CommandClient.sign_in", sign_in)
    assert run([f"--endpoints={node}", *PATIENT, "get", "page/", "--prefix"]) == 3
    assert "the output is incomplete" in capfd.readouterr().err
    assert run([f"--endpoints={node}", *PATIENT, "get", "page/"]) == 1, "only the hint has failed"


async def test_a_failed_sign_in_leaves_a_sent_write_unknown(monkeypatch):
    async def sign_in(client):
        raise NotDone(*errors.TIMEOUT)

    monkeypatch.setattr(connection, "FAST_START_CALL_S", BOUND_S)
    monkeypatch.setattr("clientctl.cli.connecting.CommandClient.sign_in", sign_in)
    async with served(Forgetful(Store())) as address:
        assert await trio.to_thread.run_sync(run, ["--endpoints", address, *PATIENT, "put", "k", "v"]) == 4


@pytest.mark.parametrize(
    ("endpoint", "options", "is_dialled"),
    [
        *((endpoint, {}, False) for endpoint in ("192.0.2.1:1", "127.example:1", "https://127.0.0.1:1")),
        *((endpoint, {}, True) for endpoint in ("127.0.0.1:1", "http://localhost:1", "[::1]:1")),
        ("127.0.0.1:1", {"cert": "client.crt"}, False),
        ("127.0.0.1:1", {"insecure_transport": False}, False),
        ("192.0.2.1:1", {"plaintext_networks": "192.0.2.0/24"}, True),
        ("198.51.100.1:1", {"plaintext_networks": "192.0.2.0/24"}, False),
    ],
)
def test_plaintext_goes_only_where_it_is_allowed(endpoint, options, is_dialled):
    """An attempt opens no socket until it is advanced."""
    attempts = dialling._attempts(Settings(endpoints=(endpoint,), **options), [endpoint], b"")
    with nullcontext() if is_dialled else pytest.raises(ValueError, match=r"plaintext|certificate|flags"):
        next(attempts)


async def test_status_and_output(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    node = Node(Store())
    async with served(node) as address:

        async def shown(*arguments: str) -> tuple[int, bytes]:
            status = await trio.to_thread.run_sync(run, [*arguments, "--endpoints", address])
            return status, capfdbinary.readouterr().out

        for key in ("a", "b1", "b2", "-c"):
            assert await shown("put", "--", key, "v") == (2, b"")  # flags after "--" are words
        for key in ("a", "b1", "b2", "c"):
            assert await shown("put", key, "v") == (0, b"OK\n")
        assert await shown("del", "absent") == (0, b"0\n")
        assert await shown("del", "b", "--prefix") == (0, b"2\n")
        assert await shown("del", "a", "b") == (2, b"")
        assert await shown("del", "--range", "a", "b") == (0, b"1\n")
        assert await shown("del", "c", "d", "--from-key") == (2, b"")
        assert await shown("put", "", "v") == (3, b"")
        assert await shown("put", "c", "w", "--prev-kv") == (0, b"OK\nc\nv\n")
    assert [(pair.key, pair.version) for pair in pairs(node)] == [(b"c", 2)]


async def test_a_lost_answer_is_retried(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """Hazard 87: the put is done, and is not done again."""
    node = Forgetful(Store())
    async with served(node) as address:
        status = await trio.to_thread.run_sync(run, ["--endpoints", address, "put", "k", "v"])
    assert (status, capfdbinary.readouterr()) == (0, (b"OK\n", b""))
    assert node.lost == 1
    assert [pair.version for pair in pairs(node)] == [1]


@pytest.mark.parametrize("command", [["put", "k", "v"], ["del", "k"], ["lease", "grant", "60"]], ids=" ".join)
def test_a_write_in_doubt_is_not_repeated_in_another_lineage(node, monkeypatch, capfd, command):
    """Its session's id may be somebody else's there."""
    real = fast_session._send_and_wait

    def result(connection, session, *arguments):
        if session:
            raise ConnectionError
        registered = Registered.FromString((answer := real(connection, session, *arguments)).body)
        registered.cluster_id ^= 1
        return answer._replace(body=registered.SerializeToString())

    monkeypatch.setattr(fast_session, "_send_and_wait", result)
    assert run(["--endpoints", node, *PATIENT, *command]) != 0
    assert OTHER_LINEAGE.text in capfd.readouterr().err


async def test_without_any_answer_the_outcome_is_unknown(autojump_clock: MockClock) -> None:
    """The sending before the client's may have been executed, even if the client cannot send anything."""
    down = Node(Store(), up=False)
    for session, error in ((0, NotDone), (7, OutcomeUnknown)):
        async with Client(["n1:1"], dial=Network({"n1:1": down}).dial) as client:
            if session:
                client.continue_session(session)
            with pytest.raises(error):
                await client.put("k", "v")


class Full(Node):
    """Takes no new data."""

    def answer(self, request: Request) -> Reply:
        refused = [
            Result(batch.session, command.sequence, *errors.NO_SPACE, outcome=Outcome.NOT_DONE)
            for batch in asked(request).batches
            for command in batch.commands
            if command.kind == Kind.PUT
        ]
        return encode_reply(refused) if refused else super().answer(request)


async def test_a_refused_write_is_certainly_not_done(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    async with served(Full(Store())) as address:
        arguments = ["put", "k", "v", "--endpoints", address]
        assert await trio.to_thread.run_sync(run, arguments) == 3
        assert capfdbinary.readouterr() == (b"", b"Error: etcdserver: mvcc: database space exceeded\n")
