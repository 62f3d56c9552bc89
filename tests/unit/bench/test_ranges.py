"""Operations on all keys, on a real node in this process and on servers that are slow or refuse."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing
from google.protobuf.descriptor import MethodDescriptor

from bench import config
from bench.ranges import reads
from bench.ranges.database import Database, WrongAnswer
from bench.ranges.deletion import delete_all
from bench.ranges.historical_watch import watch_past
from bench.ranges.loading import load
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import PutResponse, RangeRequest, TxnResponse
from raftd.shared.transport.client.channel import Channel
from tests.support.methods import KV
from tests.support.nodes.serving import serving

KEYS = 450


class Server:
    """Stands for a channel; `answer` is asked for each call by the name of its method."""

    def __init__(self, answer: Callable[[str], Any]) -> None:
        self.answer = answer
        self.calls: list[str] = []

    async def unary(self, method: MethodDescriptor, request: Any, **_: Any) -> Any:
        self.calls.append(method.name)
        return await self.answer(method.name)

    @property
    def channel(self) -> Channel:
        return cast(Channel, self)


@pytest.mark.slow
async def test_a_database_is_loaded_read_by_every_operation_and_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "RANGES_PAGE_KEYS", 200)
    written: list[int] = []
    async with serving(tmp_path, 1) as members:
        (node,) = members.all
        database = Database(node.channel, KEYS, value_size=10)
        assert await load(database, 10, written.append) > 0
        assert sorted(written) == [50, 100, 100, 100]  # the first transaction is written before the others
        for _, read in reads.READS.values():
            assert await read(database) > 0
        assert await watch_past(database) > 0
        database.keys += 1
        for read in (reads.count, reads.keys_only, reads.keys_and_values):
            with pytest.raises(WrongAnswer, match="451"):
                await read(database)
        done = await delete_all(database, node.channel)
        assert done.error is None
        assert done.seconds
        assert done.longest_put_s > 0
        assert done.longest_get_s > 0
        left = await node.call(KV["Range"], RangeRequest(key=b"\0", range_end=b"\0"))
        assert [pair.key for pair in left.kvs] == [b"bench/other"]


async def test_a_load_continues_after_an_election(autojump_clock: trio.testing.MockClock) -> None:
    async def answer(method: str) -> TxnResponse:
        if len(server.calls) in (2, 3, 5):
            raise Status(errors.UNAVAILABLE, "etcdserver: leader changed")
        return TxnResponse()

    server = Server(answer)
    written: list[int] = []
    await load(Database(server.channel, KEYS, 10), 10, written.append)
    assert sum(written) == KEYS - config.RANGES_LOAD_PUTS
    assert len(server.calls) == 5 + 3


@pytest.mark.parametrize(
    ("code", "calls"), [(errors.RESOURCE_EXHAUSTED, 1), (errors.UNAVAILABLE, config.RANGES_LOAD_ATTEMPTS)]
)
async def test_a_load_fails_with_the_servers_error(
    code: int, calls: int, autojump_clock: trio.testing.MockClock
) -> None:
    async def answer(method: str) -> TxnResponse:
        raise Status(code, "etcdserver: mvcc: database space exceeded")

    server = Server(answer)
    with pytest.raises(Status, match="database space exceeded"):
        await load(Database(server.channel, KEYS, 10), 10, lambda keys: None)
    assert len(server.calls) == calls


@pytest.mark.parametrize("is_refused", [False, True])
async def test_the_longest_put_is_the_one_that_a_deletion_held_up(
    is_refused: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """Puts take 10 ms, but while the server deletes, for 3 s, it does nothing else."""
    free = trio.Event()
    free.set()

    async def answer(method: str) -> Any:
        nonlocal free
        if method == "DeleteRange":
            free = trio.Event()
            await trio.sleep(3)
            free.set()
            if is_refused:
                raise Status(errors.UNAVAILABLE, "etcdserver: request timed out")
            return b""
        await trio.sleep(0.01)
        await free.wait()
        return PutResponse()

    server = Server(answer)
    done = await delete_all(Database(server.channel, KEYS, 10), server.channel)
    assert done.longest_put_s == pytest.approx(3, abs=0.02)
    assert done.longest_get_s == pytest.approx(3, abs=0.02)
    assert done.seconds == (None if is_refused else pytest.approx(3))
    assert done.error == ("UNAVAILABLE: etcdserver: request timed out" if is_refused else None)
