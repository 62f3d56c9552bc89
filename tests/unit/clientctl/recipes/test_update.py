"""`Client.update` is applied exactly once, or says that it does not know."""

from contextlib import nullcontext, suppress

import pytest
import trio

from clientctl import Client
from clientctl.errors import NotDone, OutcomeUnknown
from clientctl.recipes import update
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.servers import Network, Node, Store
from tests.unit.clientctl.three_clients import done, each_client, together


def add_one(value):
    return str(int(value or 0) + 1)


@each_client
async def test_an_update_creates_and_changes_a_key(client, cluster):
    assert [await done(client.update("k", add_one)) for _ in range(2)] == [b"1", b"2"]
    assert cluster.other.get_value("k") == b"2"


@each_client
async def test_a_conflict_calls_the_function_again(client, cluster):
    seen, rivals = [], [lambda: cluster.other.delete("k"), lambda: cluster.other.put("k", "10")]

    def contested(value):
        seen.append(value)
        if rivals:
            rivals.pop()()
        return add_one(value)

    assert await done(client.update("k", contested)) == b"1"
    assert seen == [None, b"10", None]


@each_client
async def test_the_key_keeps_its_lease(client, cluster):
    lease = cluster.other.lease_grant(600).ID
    cluster.other.put("k", "1", lease=lease)
    await done(client.update("k", add_one))
    assert cluster.other.get("k").kvs[0].lease == lease


@each_client
async def test_a_function_that_fails_changes_nothing(client, cluster):
    with pytest.raises(ZeroDivisionError):
        await done(client.update("k", lambda _: 1 / 0))
    with pytest.raises(TypeError, match="must return bytes or str, not NoneType"):
        await done(client.update("k", lambda _: None))
    assert cluster.other.get_value("k") is None


async def test_conflicts_are_bounded(on_trio, cluster, monkeypatch):
    def always_late(value):
        cluster.other.put("k", "rival")
        return "mine"

    monkeypatch.setattr(update, "UPDATE_CONFLICTS_MAX", 3)
    with pytest.raises(NotDone, match="'k' failed after 3 conflicts"):
        await on_trio.update("k", always_late)


@pytest.mark.slow
async def test_fifty_contenders_all_get_through(cluster):
    results = []

    async def contend():
        async with Client(cluster.endpoints, timeout=BOUND_S) as client:
            for _ in range(4):
                results.append(int(await client.update("k", add_one)))

    async with trio.open_nursery() as tasks:
        for _ in range(50):
            tasks.start_soon(contend)
    assert sorted(results) == list(range(1, 201))


@pytest.mark.parametrize(
    ("is_applied", "rivals", "is_resolved", "final"),
    [
        (False, [], True, b"2"),
        (False, ["10"], True, b"11"),
        (False, ["2"], False, b"2"),
        (True, [], False, b"2"),
        (True, ["10"], False, b"10"),
    ],
)
async def test_a_lost_reply_never_applies_it_twice(
    on_trio, monkeypatch, is_applied, rivals, is_resolved, final
):
    """Without a session, as at etcd."""

    async def without_reply(request, **_):
        monkeypatch.delitem(vars(on_trio), "execute_txn")
        if is_applied:
            await on_trio.execute_txn(request)
        for value in rivals:
            await on_trio.put("k", value)
        raise OutcomeUnknown(14, "connection lost")

    await on_trio.put("k", "1")
    monkeypatch.setattr(on_trio, "has_sessions", lambda: False)
    monkeypatch.setitem(vars(on_trio), "execute_txn", without_reply)
    with nullcontext() if is_resolved else pytest.raises(OutcomeUnknown):
        await on_trio.update("k", add_one)
    assert await on_trio.get_value("k") == final


@each_client
async def test_with_a_ttl_the_key_has_a_lease_and_no_other_is_left(client, cluster):
    def leases():
        return {lease.ID for lease in cluster.other.leases().leases} - before

    def lose_the_race(value):
        if value is None:
            cluster.other.put("raced", "10")
        return add_one(value)

    before = {lease.ID for lease in cluster.other.leases().leases}
    assert await done(client.update("raced", lose_the_race, ttl=600)) == b"11"
    (lease,) = leases()
    assert cluster.other.get("raced").kvs[0].lease == lease
    cluster.other.lease_revoke(lease)
    for _ in range(2):  # two windows
        assert [await done(client.update("k", add_one, ttl=600)) for _ in range(2)] == [b"1", b"2"]
        lease = cluster.other.get("k").kvs[0].lease
        assert leases() == {lease}
        cluster.other.lease_revoke(lease)
    with pytest.raises(ValueError, match="positive"):
        await done(client.update("k", add_one, ttl=0))
    with pytest.raises(ValueError, match="at least 2 s"):
        await done(client.update("k", add_one, ttl=1))
    assert (cluster.other.get_dict(""), leases()) == ({}, set())


@each_client
async def test_the_updates_of_one_client_take_turns(client, cluster, monkeypatch):
    def counted(value):
        seen.append(value)
        if len(seen) % 7 == 0:
            raise LookupError  # which must pass the turn on
        return add_one(value)

    async def update_several():
        for _ in range(5):
            with suppress(LookupError):
                await done(client.update("k", counted))

    monkeypatch.setattr(update, "UPDATE_STALL_S", BOUND_S)
    seen = []
    await together(client, *[update_several] * 8)
    assert (len(seen), cluster.other.get_value("k")) == (40, b"35")


@pytest.mark.parametrize(("timeout", "waited_s"), [(None, update.UPDATE_STALL_S), (1, 0.5)])
async def test_an_update_does_not_wait_long_for_one_that_has_stalled(autojump_clock, timeout, waited_s):
    async with client_in_memory() as client:
        stalled = update.Update(client, client.update_turns, "k", None, None)
        await stalled.read()
        began = trio.current_time()
        assert await client.update("k", add_one, timeout=timeout) == b"1"
        assert trio.current_time() - began == pytest.approx(waited_s, abs=0.1)
        with trio.move_on_after(0.1):
            await client.update("k", add_one)
        stalled.end()
        assert not client.update_turns._queues
        assert await client.get_value("k") == b"1"


async def test_the_clients_timeout_limits_the_wait_behind_slow_updates(autojump_clock):
    async def slow():
        pending = update.Update(client, client.update_turns, "k", None, None)
        await pending.read()
        await trio.sleep(0.9 * update.UPDATE_STALL_S)
        pending.end()

    async with client_in_memory(timeout=5) as client, trio.open_nursery() as tasks:
        for _ in range(10):
            tasks.start_soon(slow)
        await trio.sleep(0.1)
        began = trio.current_time()
        assert await client.update("k", add_one) == b"1"
        assert trio.current_time() - began <= 5.1


def client_in_memory(**options):
    network = Network({"n1:1": Node(Store())})
    return Client(list(network.nodes), dial=network.dial, **options)
