"""Tests of ranges that are read and shown page by page."""

import os
import random
import sys
from collections.abc import Iterator

import pytest
import trio
from google.protobuf.message import Message
from trio.testing import MockClock

from clientctl.cli.keys.kv import TXN_LINES
from clientctl.cli.output import replies
from clientctl.client import Client
from clientctl.connection import page_reader
from clientctl.connection.page_reader import key_beyond
from clientctl.connection.pagination import Pages
from clientctl.errors import InvalidRequest, NotDone
from clientctl.main import run
from clientctl.requests import range_request
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import PutRequest, RangeRequest, RangeResponse, TxnRequest
from tests.unit.clientctl.served import served
from tests.unit.clientctl.servers import Network, Node, Store, connect_only_to


class Reader:
    """Reads from a node, and notes what it had to do."""

    def __init__(self, keys: Iterator[bytes] | list[bytes], value: bytes = b"v") -> None:
        self.node = Node(Store())
        self.requests: list[RangeRequest] = []
        self.counted = 0
        for key in keys:
            self.node.unary("Put", PutRequest(key=key, value=value))

    async def __call__(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: float | None = None
    ) -> RangeResponse:
        self.requests.append(RangeRequest.FromString(request.SerializeToString()))
        reply = self.node.unary("Range", request)
        assert isinstance(reply, RangeResponse)
        self.counted += reply.count
        return reply

    def whole(self, request: RangeRequest) -> RangeResponse:
        reply = self.node.unary("Range", request)
        assert isinstance(reply, RangeResponse)
        return reply

    async def paged(self, request: RangeRequest) -> list[RangeResponse]:
        return [page async for page in Pages(self, request, None)]


def some_keys(dice: random.Random) -> Iterator[bytes]:
    """Keys as programs choose them: counted, random, under common prefixes, long and short."""
    yield b"key"
    for _ in range(dice.randrange(1, 5)):
        prefix = dice.choice([b"", b"/registry/pods/", b"a" * 60, b"\xff\xff", dice.randbytes(3)])
        match dice.randrange(3):
            case 0:
                yield from (prefix + b"%06d" % number for number in range(dice.randrange(300)))
            case 1:
                for _ in range(dice.randrange(200)):
                    yield prefix + dice.randbytes(dice.randrange(1, 20))
            case _:
                yield prefix + b"\0"


@pytest.mark.sample(first=10)
@pytest.mark.parametrize("seed", range(40))
async def test_pages_together_are_the_range(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    dice = random.Random(seed)
    monkeypatch.setattr(page_reader, "PAGE_KEYS_FIRST", dice.randrange(1, 20))
    monkeypatch.setattr(page_reader, "PAGE_KEYS_MAX", dice.randrange(1, 50))
    keys = list(some_keys(dice))
    reader = Reader(keys)
    key = dice.choice([b"", *keys])
    for request in (
        range_request("", prefix=True),
        range_request(key, from_key=True, keys_only=True),
        range_request(key[:1], prefix=True, limit=dice.randrange(1, 100)),
        range_request(min(keys), max(keys), order="ascend"),
    ):
        expected = reader.whole(request)
        found = await reader.paged(request)
        assert [pair for page in found for pair in page.kvs] == list(expected.kvs)
        assert all(page.kvs for page in found[1:])
        assert {page.count for page in found} == {expected.count}
        assert found[-1].more == expected.more


@pytest.mark.slow
async def test_a_server_does_not_count_the_whole_range_for_each_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_reader, "PAGE_KEYS_MAX", 50)
    reader = Reader([b"jobs/%08d" % number for number in range(3000)])
    await reader.paged(range_request("", prefix=True))
    assert len(reader.requests) < 3 * 3000 / 50
    assert reader.counted < 10 * 3000  # for each page it would be 30 times 3000


async def test_all_pages_show_one_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_reader, "PAGE_KEYS_FIRST", 2)
    reader = Reader([b"a", b"b", b"c", b"d"])
    found = []
    async for page in Pages(reader, range_request("", prefix=True), None):
        found += [(pair.key, pair.value) for pair in page.kvs]
        reader.node.unary("Put", PutRequest(key=b"c", value=b"new"))
        reader.node.unary("Put", PutRequest(key=b"cc"))
    assert found == [(b"a", b"v"), (b"b", b"v"), (b"c", b"v"), (b"d", b"v")]


async def test_large_values_make_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_reader, "PAGE_BYTES", 10_000)
    reader = Reader([b"%03d" % number for number in range(200)], value=b"v" * 1000)
    sizes = [len(page.kvs) for page in await reader.paged(range_request("", prefix=True))]
    assert sizes[0] == 100
    assert max(sizes[1:]) < 10


async def test_a_page_that_is_too_large_is_retried_smaller() -> None:
    class Modest(Reader):
        async def __call__(
            self, request: RangeRequest, *, min_revision: int = 0, timeout: float | None = None
        ) -> RangeResponse:
            if not 0 < request.limit <= 3:
                raise NotDone(*errors.TOO_MUCH_TO_READ)
            return await super().__call__(request)

    reader = Modest([b"%03d" % number for number in range(20)])
    found = await reader.paged(range_request("", prefix=True))
    assert sum(len(page.kvs) for page in found) == 20
    with pytest.raises(NotDone, match="too much to read"):
        await reader.paged(range_request("", prefix=True, order="descend"))


@pytest.mark.parametrize(
    "request_",
    [
        range_request("a"),
        range_request("", prefix=True, count_only=True),
        range_request("", prefix=True, order="descend"),
        range_request("", prefix=True, sort_by="mod", limit=3),
        range_request("", prefix=True, min_mod_revision=3),
    ],
)
async def test_what_is_no_plain_range_is_one_request(request_: RangeRequest) -> None:
    reader = Reader([b"%03d" % number for number in range(200)])
    assert await reader.paged(request_) == [reader.whole(request_)]
    assert reader.requests == [request_]


def test_key_beyond() -> None:
    assert key_beyond(b"a1", b"a2", 2, b"\0") == b"a4\0"
    assert key_beyond(b"a1", b"a2", 2, b"a3") == b"a3"
    assert key_beyond(b"a", b"a\0", 3, b"\0") == b"a\0\x03"
    assert key_beyond(b"\x01", b"\xff", 1, b"\0") == b"\0"


async def test_pagination_through_a_client(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page_reader, "PAGE_KEYS_FIRST", 2)
    reader = Reader([b"a", b"b", b"c"])
    async with Client(["n1:1"], dial=Network({"n1:1": reader.node}).dial) as client:
        found = [pair.key async for page in client.get_pages("", prefix=True) for pair in page.kvs]
        assert found == [b"a", b"b", b"c"]
        overtaken = client.get_pages("", prefix=True)
        await anext(overtaken)
        await client.put("c", "new")
        await client.compact(5)
        with pytest.raises(InvalidRequest, match="compacted"):
            await anext(overtaken)


# The command line


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node at the default endpoint, where every page of a range has at most two keys."""
    monkeypatch.setattr(page_reader, "PAGE_KEYS_FIRST", 2)
    monkeypatch.setattr(page_reader, "PAGE_KEYS_MAX", 2)
    node = Reader([b"a", b"b1", b"b2", b"b3", b"c", b"long" * 9]).node
    connect_only_to(Network({"127.0.0.1:2379": node}), monkeypatch)
    return node


@pytest.mark.parametrize("write_out", ["simple", "json", "table", "simple --hex"])
@pytest.mark.parametrize(
    "arguments",
    [
        "a --from-key",
        "b --prefix --keys-only",
        "a c --limit 3",
        "b --prefix --limit 3",
        "b --prefix --order ascend --rev 5",
        "a --from-key --count-only",
        "a --from-key --order descend --limit 3",
        "absent --prefix",
        "a",
    ],
)
def test_pages_look_as_one_reply(
    node: Node, capfdbinary: pytest.CaptureFixture[bytes], arguments: str, write_out: str
) -> None:
    with TXN_LINES["get"].make_context("get", arguments.split()) as context:
        request: RangeRequest = TXN_LINES["get"].invoke(context)
    reply = node.unary("Range", request)
    assert isinstance(reply, RangeResponse)
    assert run(["get", *arguments.split(), "-w", *write_out.split()]) == 0
    shown = capfdbinary.readouterr().out
    match write_out:
        case "json":
            assert shown == replies.json_line(replies.json_value(reply))
        case "table" if request.count_only:
            assert shown == replies.table(("COUNT",), [[str(reply.count)]])
        case "table":
            rows = [replies.pair_row(pair, bytes) for pair in reply.kvs]
            assert shown == replies.table(replies.PAIR_HEADINGS, rows)
        case _:
            show = replies.show_as(hex="hex" in write_out)
            assert shown == replies.simple_range(reply, show, count_only=request.count_only)


def test_an_overtaking_compaction_is_reported(
    node: Node, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    read = node.store.read

    def read_once(request: RangeRequest | TxnRequest) -> Message:
        if node.reads > 1:
            raise errors.COMPACTED.status()
        return read(request)

    monkeypatch.setattr(node.store, "read", read_once)
    assert run(["get", "", "--prefix"]) == 3
    shown = capfd.readouterr()
    assert shown.out == "a\nv\nb1\nv\n"
    assert shown.err == (
        "Error: etcdserver: mvcc: required revision has been compacted; "
        "the output is incomplete: it ends after 2 keys\n"
    )


@pytest.mark.slow
async def test_a_closed_output_ends_the_reading() -> None:
    node = Reader([b"%05d" % number for number in range(3000)], b"v" * 1000).node
    async with served(node) as address:
        argv = [sys.executable, "-m", "clientctl", "--endpoints", address, "get", "--prefix", ""]
        reader, writer = os.pipe()
        os.close(reader)
        with os.fdopen(writer, "wb") as output:
            done = await trio.run_process(argv, stdout=output, capture_stderr=True)
    assert done.stderr == b""
    assert 0 < node.reads <= 2  # the second page may have been on its way
