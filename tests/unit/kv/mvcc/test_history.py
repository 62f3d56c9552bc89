"""Old versions: found from anchors and links, at every revision, in ranges too, whatever is compacted."""

from random import Random
from typing import Any

import pytest

from raftd.kv.mvcc.store import ANCHOR_INTERVAL
from raftd.kv.schema.key_encoding import CHUNK_BYTES, HISTORY
from raftd.kv.schema.version_rows import REVISIONS
from raftd.shared.pb import rpc_pb2
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica

KEYS = (
    *(b"a", b"a\x00", b"a\x00b", b"b"),
    *(b"k" * CHUNK_BYTES, b"k" * (CHUNK_BYTES + 1), b"k" * (3 * CHUNK_BYTES), b"k" * CHUNK_BYTES + b"\x00"),
    *(b"l" + b"k" * (2 * CHUNK_BYTES), b"l", b"m"),
)


def put(replica: Replica, key: bytes, value: bytes) -> None:
    replica.call(rpc_pb2.PutRequest(key=key, value=value))


def read(
    replica: Replica, revision: int, key: bytes, range_end: bytes = b""
) -> dict[bytes, tuple[bytes, int]]:
    response = replica.call(rpc_pb2.RangeRequest(key=key, range_end=range_end, revision=revision))
    assert isinstance(response, rpc_pb2.RangeResponse)
    found = {kv.key: (kv.value, kv.version) for kv in response.kvs}
    assert list(found) == sorted(found)
    return found


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("seed", range(4))
def test_every_revision_reads_as_it_was(seed: int) -> None:
    random = Random(seed)
    replica = Replica()
    now: dict[bytes, tuple[bytes, int]] = {}
    then = {1: now.copy()}
    compacted = 0
    for number in range(300):
        key = random.choice(KEYS[: 2 + number // 25])
        if random.random() < 0.06:
            replica.call(rpc_pb2.DeleteRangeRequest(key=key))
            if key not in now:
                continue
            del now[key]
        else:
            now[key] = (b"%d" % number, now[key][1] + 1 if key in now else 1)
            put(replica, key, now[key][0])
        revision = max(then) + 1
        then[revision] = now.copy()
        if random.random() < 0.02:
            compacted = random.randrange(compacted + 1, revision + 1)
            replica.call(rpc_pb2.CompactionRequest(revision=compacted))
        check_tables(replica.transaction)
    assert not replica.compaction_pending()
    for revision in range(max(compacted, 1), max(then) + 1):
        assert read(replica, revision, b"\x00", b"\x00") == then[revision]
        start, end = sorted(random.sample(KEYS, 2))
        assert read(replica, revision, start, end) == {
            key: version for key, version in then[revision].items() if start <= key < end
        }
        for key in KEYS:
            expected = {key: then[revision][key]} if key in then[revision] else {}
            assert read(replica, revision, key) == expected


def test_a_read_follows_few_links(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica()
    versions = 10 * ANCHOR_INTERVAL
    for number in range(versions):
        put(replica, b"k", b"%d" % number)
    assert len(replica.tables()[HISTORY]) == versions // ANCHOR_INTERVAL
    looked_up = []
    get = replica.transaction.get

    def counting(table: str, key: bytes) -> Any:
        looked_up.append(table)
        return get(table, key)

    monkeypatch.setattr(replica.transaction, "get", counting)
    for revision in range(2, versions + 2):
        looked_up.clear()
        assert read(replica, revision, b"k") == {b"k": (b"%d" % (revision - 2), revision - 1)}
        assert looked_up.count(REVISIONS) <= ANCHOR_INTERVAL + 2
