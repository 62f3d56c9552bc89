"""Token renewals in the tables, and the rules that come with the first one."""

from dataclasses import replace
from random import Random

import pytest

from raftd.kv.auth.commands import SET_TOKEN_KEY, encode_change
from raftd.kv.auth.token_renewals import PERIOD_S, TOKEN_S, encode_renewals, renewed_until_s
from raftd.kv.limits import LIMITS
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.kv.schema.log_entry import Command, Kind
from raftd.kv.schema.metadata import STATE
from raftd.shared.etcd.key_ranges import joined, range_of, range_with
from raftd.shared.pb import rpc_pb2
from tests.support.kv.replica import Replica
from tests.support.kv.users import Cluster


def renew(cluster, *tokens):
    (result,) = cluster.of("root", Command(Kind.RENEW_TOKENS, 0, encode_renewals(tokens)))
    assert not result.code, result.text


def test_renewals_last_a_day_and_do_not_pile_up():
    cluster = Cluster()
    for day in range(1, 30):
        cluster.time_ms = day * 2 * TOKEN_S * 1000 + 12_345
        renew(cluster, *(f"{day}-{number}" for number in range(50)))
        left_s = renewed_until_s(cluster.transaction, f"{day}-0") - cluster.time_ms / 1000
        assert TOKEN_S <= left_s <= TOKEN_S + PERIOD_S
        assert len(cluster.tables()[STATE]) < 100
    assert not renewed_until_s(cluster.transaction, "never renewed")


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_new_rules_apply_only_after_the_first_renewal(is_upgraded):
    """Until then a member of an earlier release may apply the same entries."""
    cluster = Cluster()
    if is_upgraded:
        renew(cluster)
    for key, is_permitted in ((b"a", is_upgraded), (b"c", False)):
        empty = rpc_pb2.DeleteRangeRequest(key=key, range_end=b"a").SerializeToString()
        (result,) = cluster.of("ann", Command(Kind.DELETE_RANGE, 0, empty))
        assert (not result.code) is is_permitted
    for change in (encode_change(SET_TOKEN_KEY, b"key"), encode_change("AuthDisable", b"")):
        cluster.of("root", Command(Kind.AUTH, 0, change))
    assert cluster.machine.policy(cluster.transaction).token_key == (b"" if is_upgraded else b"key")


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("seed", range(20))
def test_the_quick_check_of_a_lease_agrees_with_a_check_of_each_key(seed):
    """With long keys and NULs, and while a large deletion is in progress."""
    random = Random(seed)
    parts = (b"a", b"b", b"\0", b"a" * CHUNK_BYTES)

    def a_key():
        return b"".join(random.choices(parts, (4, 4, 2, seed % 2), k=random.randint(1, 3)))

    replica = Replica(replace(LIMITS, eager_delete_keys_max=2))
    for lease in (1, 2, 3):
        replica.call(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=100))
    for _ in range(20):
        replica.call(rpc_pb2.PutRequest(key=a_key(), lease=random.randint(1, 3)))
    replica.call(rpc_pb2.DeleteRangeRequest(key=random.choice((b"a", b"ab", b"b")), range_end=b"bb"))
    replica.call(rpc_pb2.PutRequest(key=b"b", lease=1))
    view = replica.machine.view(replica.transaction)
    for _ in range(200):
        ranges = [sorted((a_key(), a_key())) for _ in range(random.randint(0, 8))]
        areas = joined(
            [
                range_of(start, random.choice((end, end, b"", b"\0")) if start < end else b"")
                for start, end in ranges
            ]
        )
        lease = random.randint(1, 4)
        assert view.is_lease_within(lease, areas) == all(
            range_with(areas, it) for it in view.keys_of_lease(lease)
        )


def test_the_check_of_a_lease_does_not_read_each_key(monkeypatch):
    replica = Replica()
    replica.call(rpc_pb2.LeaseGrantRequest(ID=1, TTL=100))
    puts = [{"request_put": {"key": b"a/%d" % number, "lease": 1}} for number in range(100)]
    replica.call(rpc_pb2.TxnRequest(success=puts))
    view, looked_at = replica.machine.view(replica.transaction), []
    key_of = view.key_of
    monkeypatch.setattr(view, "key_of", lambda *row: looked_at.append(row) or key_of(*row))
    assert view.is_lease_within(1, [range_of(b"a/", b"a0")])
    assert len(looked_at) == 1
