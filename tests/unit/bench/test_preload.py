"""Reads find the keys and values that were asked for, whatever earlier runs have left."""

import trio

from bench.generator.keys import KEY_PREFIX, key_at
from bench.generator.preload import fill
from bench.generator.workload import Workload
from clientctl.sync import Client
from tests.support.waiting import BOUND_S


def test_only_what_is_missing_or_has_another_size_is_written(etcd):
    def written(size):
        workload = Workload(
            "get", (etcd.endpoint,), total=1, key_space=150, value_size=size, timeout_s=BOUND_S
        )
        return trio.run(fill, workload)

    assert [written(10), written(10), written(20)] == [150, 0, 150]
    with Client(etcd.endpoint, timeout=BOUND_S) as client:
        client.delete(key_at(120))
        client.put(key_at(1000), "beyond the key space")
        assert written(20) == 50
        assert [len(pair.value) for pair in client.get(KEY_PREFIX, prefix=True).kvs] == [20] * 151
