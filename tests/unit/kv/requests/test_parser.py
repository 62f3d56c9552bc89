"""The leader's own parser of writes agrees with protobuf, and its results are validated alike."""

from random import Random

import pytest

from raftd.kv.evaluate.parser import OPERATIONS_MAX, parse_single_key_write
from raftd.services.request_decoding import check_command
from raftd.shared.errors import TOO_MANY_OPERATIONS, Status
from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.session.fast_codec import has_leading_write
from raftd.shared.session.messages import Kind
from tests.support.kv.parsing import (
    is_read_as_by_protobuf,
    update,
)
from tests.support.kv.requests import op_put, txn
from tests.unit.kv.operations import random_delete_range, random_put, random_txn


def random_request(random):
    kind, request = random.choice(
        (
            (Kind.PUT, random_put(random)),
            (Kind.DELETE_RANGE, random_delete_range(random)),
            (Kind.TXN, random_txn(random, 9)),
            (Kind.TXN, update(random.getrandbits(random.randrange(1, 64)), bytes(random.randrange(300)))),
        )
    )
    return kind, request.SerializeToString()


def damaged(random, data):
    at = random.randrange(len(data) + 1)
    other = random.choice((b"", b"\0", b"\x80", b"\x80\0", random.randbytes(1), data[:at]))
    return data[:at] + other + data[at + random.choice((0, 1, 1, 2, len(data))) :]


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("seed", range(3))
def test_valid_and_damaged_requests_are_read_as_by_protobuf_or_not_at_all(seed):
    random, read, damaged_and_read = Random(seed), 0, 0
    for _ in range(300):
        kind, data = random_request(random)
        read += is_read_as_by_protobuf(kind, data)
        damaged_and_read += sum(is_read_as_by_protobuf(kind, damaged(random, data)) for _ in range(20))
    assert read > 100
    assert damaged_and_read > 100


@pytest.mark.parametrize("revision", [0, 1, 127, 128, 1 << 14, (1 << 63) - 1])
@pytest.mark.parametrize("value_bytes", [0, 100, 200, 1 << 14, 1 << 20])
def test_the_updates_of_kubernetes_are_read(revision, value_bytes):
    data = update(revision, bytes(value_bytes)).SerializeToString()
    assert is_read_as_by_protobuf(Kind.TXN, data)
    assert has_leading_write(data)


def test_a_transaction_of_very_many_operations_is_not_read():
    puts = [op_put(b"%d" % number) for number in range(OPERATIONS_MAX + 1)]
    assert parse_single_key_write(Kind.TXN, txn(*puts[1:]).SerializeToString()).size == OPERATIONS_MAX
    assert parse_single_key_write(Kind.TXN, txn(*puts).SerializeToString()) is None
    with pytest.raises(Status, match=TOO_MANY_OPERATIONS[1]):
        check_command(Kind.TXN, txn(*puts[:129]).SerializeToString())


def test_no_read_is_taken_for_a_write():
    random, writes = Random(1), 0
    for _ in range(1000):
        request = random_txn(random, 9)
        data = request.SerializeToString()
        writes += has_leading_write(data)
        assert not (has_leading_write(data) and is_read_only(request))
        has_leading_write(damaged(random, data))  # must not raise
    assert writes > 100


@pytest.mark.parametrize("revision", [-1, -(1 << 63)])
def test_a_negative_revision_is_left_to_protobuf(revision):
    assert not is_read_as_by_protobuf(Kind.TXN, update(revision).SerializeToString())
