"""Every read path returns the same range as a plain dictionary, at any revision."""

from random import Random

import pytest

from raftd.kv.mvcc import range_scan
from raftd.kv.schema import key_encoding, tables
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.support.kv.histories import LONG, SHORT, a_history
from tests.unit.kv.model import in_range

RangeRequest = rpc_pb2.RangeRequest
TARGETS = {
    RangeRequest.KEY: lambda kv: kv.key,
    RangeRequest.VERSION: lambda kv: kv.version,
    RangeRequest.CREATE: lambda kv: kv.create_revision,
    RangeRequest.MOD: lambda kv: kv.mod_revision,
    RangeRequest.VALUE: lambda kv: kv.value,
}


@pytest.mark.sample("0-0-1000", "0-20-2", "1-20-1000", "1-100000-2")
@pytest.mark.parametrize("links_max", [1000, 2])
@pytest.mark.parametrize("changes_max", [0, 20, 100_000])
@pytest.mark.parametrize("seed", range(4))
def test_any_range_at_any_revision(seed, changes_max, links_max, monkeypatch):
    """Corrected by few changes, by many, or by walking all versions; with long keys and without."""
    keys = SHORT if seed % 2 else SHORT[::3] + LONG
    monkeypatch.setattr(key_encoding, "LINKS_COUNTED_MAX", links_max)
    monkeypatch.setattr(range_scan, "CHANGES_MAX", changes_max)
    monkeypatch.setattr(range_scan, "SEARCHED_CHANGES_MAX", 5 + changes_max)
    monkeypatch.setattr(tables, "ROWS_IN_COLUMNS", 3)
    random = Random(seed)
    replica, then = a_history(random, 120, keys)
    for _ in range(400):
        revision = random.choice([0, *then])
        start, end = random.choice(keys), random.choice([b"", b"\x00", *keys])
        target, order = random.choice(list(TARGETS)), random.choice([1, 2])
        limit = random.choice([0, 1, 2, 5, 1000])
        request = RangeRequest(
            key=start,
            range_end=end,
            revision=revision,
            limit=limit,
            sort_target=target,
            sort_order=order,
            keys_only=random.random() < 0.3,
            count_only=random.random() < 0.1,
        )
        held = then[revision or max(then)]
        expected = [held[key] for key in sorted(held) if in_range(key, start, end)]
        count = len(expected)
        expected.sort(key=TARGETS[target], reverse=order == RangeRequest.DESCEND)
        expected = expected[: limit or None]
        if request.keys_only:
            expected = [kv_pb2.KeyValue.FromString(kv.SerializeToString()) for kv in expected]
            for kv in expected:
                kv.ClearField("value")
        response = replica.call(request)
        assert response.count == count, request
        if not request.count_only:
            assert list(response.kvs) == expected, request
            assert response.more == (len(expected) < count), request


@pytest.mark.parametrize("seed", range(3))
def test_pages_at_one_revision_are_counted_once(seed, monkeypatch):
    """Whatever is written meanwhile."""
    monkeypatch.setattr(range_scan, "CHANGES_MAX", 10)
    random = Random(seed)
    replica, then = a_history(random, 150, SHORT)
    for revision in random.sample(sorted(then)[20:], 12):
        left, start = sorted(then[revision]), b"\x00"
        while True:
            page = replica.call(RangeRequest(key=start, range_end=b"\x00", revision=revision, limit=3))
            assert ([kv.key for kv in page.kvs], page.count) == (left[:3], len(left))
            replica.call(rpc_pb2.PutRequest(key=b"later%d" % random.randrange(99)))
            left = left[3:]
            if not page.more:
                break
            start = page.kvs[-1].key + b"\x00"
