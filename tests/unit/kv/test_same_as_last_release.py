"""Replicas of two releases must stay equal during a rolling upgrade, entry by entry."""

import random
import zlib

import pytest

from raftd.kv import TABLES
from raftd.kv.limits import Limits
from raftd.kv.mvcc.hashes import hash_tables
from raftd.kv.schema.log_entry import Kind
from raftd.shared.pb import rpc_pb2
from tests.support.kv.replica import Replica

RECORDED = {
    0: 1054935505,
    1: 2431684046,
    2: 1828617685,
    3: 1362819734,
    4: 3725276927,
    5: 366085568,
    6: 472092122,
    7: 4294960710,
    8: 3000235984,
    9: 4034838934,
    10: 3762864110,
    11: 2549360425,
    12: 827781445,
    13: 3663239032,
    14: 1000854232,
    15: 4145496108,
    16: 1317779499,
    17: 4232043410,
    18: 2401089719,
    19: 2850324702,
    20: 2982541013,
    21: 2252251738,
    22: 2982173757,
    23: 1102495542,
}
"""The result of `history_digest` in 0.4.0, by seed."""


def history_digest(seed):
    """Apply random commands that reach every limit of a compaction step and of a transaction's reads, and
    return a checksum of all results and of the tables after each entry."""
    dice = random.Random(seed)
    limits = Limits(
        compaction_step_rows=dice.choice([3, 40, 512]),
        compaction_step_bytes=dice.choice([150, 1000, 1 << 20]),
        compaction_step_links=dice.choice([1, 192]),
        eager_delete_keys_max=dice.choice([2, 10_000]),
        deletion_step_rows=2,
        max_read_bytes=dice.choice([1500, 8000, 1 << 20]),
        applied_row_bytes=200,
    )
    keys = [b"%c%d" % (letter, number) for letter in b"abc" for number in range(dice.choice([3, 20]))]
    keys += [b"b" * 600, b"b" * 601, b"c\0"] if seed % 2 else []

    def span():
        return {
            "key": dice.choice(keys),
            "range_end": dice.choice([b"", b"\0", b"b", b"c", dice.choice(keys)]),
        }

    def put(key):
        return {"request_put": {"key": key, "value": b"v" * dice.choice([0, 5, 200])}}

    def delete():
        return {"request_delete_range": span() | {"prev_kv": dice.random() < 0.3}}

    def read():
        past = dice.choice([0, 0, max(revision - dice.randrange(20), 1)])
        options = {"limit": dice.choice([0, 2]), "count_only": dice.random() < 0.3, "revision": past}
        return {"request_range": span() | options}

    def command():
        choice = dice.random()
        if choice < 0.5:
            return Kind.TXN, rpc_pb2.TxnRequest(success=map(put, dice.sample(keys, dice.randrange(1, 9))))
        if choice < 0.65:
            operations = [dice.choice([delete, delete, read])() for _ in range(dice.randrange(1, 5))]
            operations.insert(dice.randrange(2), put(b"0"))
            return Kind.TXN, rpc_pb2.TxnRequest(
                compare=[span() | {"result": "NOT_EQUAL", "version": 99}], success=operations
            )
        if choice < 0.7:
            return Kind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(**delete()["request_delete_range"])
        if choice < 0.74:
            return Kind.COMPACT, rpc_pb2.CompactionRequest(revision=revision - dice.randrange(3))
        return Kind.COMPACT_STEP, rpc_pb2.CompactionRequest()

    replica, digest = Replica(limits), 0
    replica.enable_pruning()
    for _ in range(300):
        revision = replica.machine.current_revision(replica.transaction)
        kind, request = command()
        (result,) = replica.apply((kind, 0, 0, request.SerializeToString()))
        tables = hash_tables(replica.transaction, TABLES)
        digest = zlib.crc32(b"%d %d %b" % (tables, result.code, result.body), digest)
    return digest


@pytest.mark.sample(first=4)
@pytest.mark.parametrize("seed", RECORDED)
def test_results_and_tables_are_those_of_the_last_release(seed):
    assert history_digest(seed) == RECORDED[seed]
