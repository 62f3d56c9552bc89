"""Tests of keys as folders."""

import random

import pytest
import trio

from clientctl.folders import FOLDER_ENTRIES, FOLDER_KEYS, FOLDER_S, Entry, folders
from clientctl.keys import Keys
from raftd.shared.pb.rpc_pb2 import PutRequest, ResponseOp, TxnResponse
from tests.support.seeds import seeds
from tests.unit.clientctl.servers import Node, Store


class Server(Keys):
    """Answers at once, and notes what it had to do."""

    def __init__(self, keys):
        self.node = Node(Store())
        self.reads = self.returned = 0
        self.answers_after_s = 0
        for key in keys:
            self.node.unary("Put", PutRequest(key=key, value=b"v"))

    async def execute_range(self, request, *, min_revision=0, timeout=None):
        return self.node.unary("Range", request)

    async def execute_txn(self, request, *, timeout=None):
        await trio.sleep(self.answers_after_s)
        replies = [self.node.unary("Range", operation.request_range) for operation in request.success]
        self.reads += 1
        self.returned += sum(len(reply.kvs) for reply in replies)
        return TxnResponse(responses=[ResponseOp(response_range=reply) for reply in replies])


async def everything(server, prefix, separator):
    """All entries, and the number of pages."""
    found, start, pages = [], b"", 0
    while start is not None:
        page = await folders(server, prefix, separator=separator, start=start)
        assert len(page.entries) <= FOLDER_ENTRIES
        found += page.entries
        start = page.next
        pages += 1
    return found, pages


def expected(keys, prefix, separator):
    """Names with the number of keys in them; 0 for a key."""
    counts = {}
    for key in sorted(key for key in keys if key.startswith(prefix)):
        at = key.find(separator, len(prefix)) if separator else -1
        name = key if at < 0 else key[: at + len(separator)]
        counts[name, at < 0] = counts.get((name, at < 0), 0) + 1
    return [(name, 0 if is_key else count) for (name, is_key), count in counts.items()]


def some_keys(dice):
    """Keys that share folders, with separators anywhere, and bytes that end a range of keys early."""
    parts = [b"a", b"b", b"conf", b"\xff", b"\0", b"%06d" % dice.randrange(10**6), dice.randbytes(3)]
    for _ in range(dice.randrange(1, 6)):
        folder = b"".join(dice.choice(parts) + b"/" for _ in range(dice.randrange(4)))
        for number in range(dice.choice([1, 30, 300])):
            yield folder + dice.choice([b"%03d" % number, b"%03d/x" % number, dice.choice(parts)])


@pytest.mark.sample(first=4)
@pytest.mark.parametrize("seed", seeds(20, 400))
async def test_every_key_is_in_its_folder(seed, mock_clock):
    dice = random.Random(seed)
    keys = set(some_keys(dice))
    server = Server(keys)
    for prefix in (b"", dice.choice(sorted(keys))[: dice.randrange(8)]):
        for separator in (b"/", b"", b"0", b"\xff", b"f/"):
            found, _ = await everything(server, prefix, separator)
            told = [(entry.name, entry.count) for entry in found]
            assert told == expected(keys, prefix, separator), (prefix, separator)


@pytest.mark.slow
async def test_large_folders_cost_little(mock_clock):
    """However many keys they have, and however their names are chosen."""
    names = [b"%02d" % number for number in range(60)] + [b"alpha", b"beta", b"delta", b"omega", b"zeta"]
    server = Server([name + b"/%03d" % number for name in names for number in range(100)])
    found, pages = await everything(server, b"", b"/")
    assert found == [Entry(name + b"/", 100) for name in names]
    assert pages == 1
    assert server.reads < len(names) / 2
    assert server.returned < FOLDER_KEYS * server.reads


async def test_a_slow_server_is_asked_for_no_more(autojump_clock):
    """Then the page is short, and the next one continues there."""
    server = Server([b"%02d/%03d" % (folder, number) for folder in range(20) for number in range(100)])
    server.answers_after_s = FOLDER_S
    page = await folders(server, b"")
    assert 0 < len(page.entries) < 20
    assert (await folders(server, b"", start=page.next)).entries[0].name == b"%02d/" % len(page.entries)
