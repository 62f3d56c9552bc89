"""The fast start of `clientctl put` and `clientctl del`: they load little, and execute a write once."""

import sys

import pytest
import trio
from trio.testing import MockClock

from clientctl.client import Client
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.main import run
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.messages import Kind, Outcome, Result, encode_reply
from tests.support.session_messages import asked
from tests.unit.clientctl.served import served
from tests.unit.clientctl.servers import Network, Node, Store

NOT_LOADED = {"click", "trio", "google.protobuf", "hpack", "msgspec", "dataclasses", "inspect", "json", "ssl"}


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


async def test_it_loads_nothing_that_takes_long() -> None:
    program = (
        "import sys; before = set(sys.modules)\n"
        "from clientctl.main import run\n"
        "status = run(sys.argv[1:])\n"
        "print(status, *sys.modules.keys() - before, file=sys.stderr)"
    )
    async with served(Node(Store())) as address:
        for arguments, shown in ((["put", "k", "v"], b"OK\n"), (["del", "k"], b"1\n")):
            done = await trio.run_process(
                [sys.executable, "-c", program, "--endpoints", address, *arguments],
                capture_stdout=True,
                capture_stderr=True,
            )
            status, *loaded = done.stderr.decode().split()
            assert (status, done.stdout) == ("0", shown)
            assert not NOT_LOADED & set(loaded)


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
