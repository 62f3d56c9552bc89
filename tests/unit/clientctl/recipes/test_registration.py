"""A registered key is there for as long as its block runs."""

import random
from contextlib import ExitStack

import pytest

from clientctl import registration
from clientctl.errors import InvalidRequest, NotDone
from clientctl.recipes import held_keys
from raftd.shared import errors
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until, until
from tests.unit.clientctl.three_clients import block, done, each_client

TTL_S = 3000
"""No lease expires by itself."""


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(held_keys, "KEY_CHECKS_PER_TTL", 50 * TTL_S)
    monkeypatch.setattr(registration, "REGISTER_AGAIN_S", 0.01)


@each_client
async def test_the_key_is_there_while_the_block_runs(client, cluster):
    leases = cluster.other.leases().leases
    async with block(client.register("service", "first", ttl=TTL_S)) as registered:
        assert (cluster.other.get_value("service"), registered.is_registered) == (b"first", True)
        await done(registered.set_value("second"))
        with pytest.raises(InvalidRequest):
            await done(registered.set_value(b"x" * 2_000_000))
        assert cluster.other.get("service").kvs[0].version == 2  # the key has not been lost in between
        assert cluster.other.get_value("service") == registered.value == b"second"
    assert not cluster.other.get("service")
    assert not registered.is_registered
    assert cluster.other.leases().leases == leases
    with pytest.raises(RuntimeError, match="has ended"):
        await done(registered.set_value("third"))


@each_client
async def test_an_invalid_registration_raises_before_its_block(client, cluster):
    with pytest.raises(InvalidRequest):
        async with block(client.register("")):
            pytest.fail("the block has run")


@pytest.mark.parametrize("fault", ["delete", "overwrite", "overwrite with a ttl", "revoke"])
async def test_the_key_comes_back(on_trio, cluster, fault):
    async with on_trio.register("service", "mine", ttl=TTL_S):
        (before,) = (await on_trio.get("service")).kvs
        if fault == "revoke":
            cluster.other.lease_revoke(before.lease)
        elif fault == "delete":
            await on_trio.delete("service")
        else:
            await on_trio.put("service", "theirs", ttl=TTL_S if "ttl" in fault else None)
        async with on_trio.watch("service", start_revision=before.mod_revision + 2) as events:
            after = (await anext(events)).kv
        assert (after.value, after.lease == before.lease) == (b"mine", fault != "revoke")
        assert after.lease


@pytest.mark.parametrize("ttl", [None, TTL_S])
async def test_a_put_just_before_the_end_does_not_leave_the_key_behind(on_trio, monkeypatch, ttl):
    monkeypatch.setattr(held_keys, "KEY_CHECKS_PER_TTL", 1)
    monkeypatch.setattr(registration, "DELETE_WAIT_S", BOUND_S)
    async with on_trio.register("service", "mine", ttl=TTL_S):
        await on_trio.put("service", "theirs", ttl=ttl)
    assert not await on_trio.get("service")


async def test_a_final_check_that_times_out_is_logged(on_trio, monkeypatch, caplog):
    monkeypatch.setattr(registration, "DELETE_WAIT_S", 0)
    async with on_trio.register("service", "mine", ttl=TTL_S):
        pass
    await until(lambda: "could not check that its key is gone" in caplog.text)


async def test_the_end_of_an_earlier_registration_spares_a_later_one(on_trio, cluster):
    with ExitStack() as later:
        async with on_trio.register("service", "earlier", ttl=TTL_S):
            later.enter_context(cluster.other.register("service", "later", ttl=TTL_S))
        assert (await on_trio.get("service")).kvs[0].version == 2


async def test_an_earlier_registration_leaves_the_key_to_a_later_one(on_trio):
    async with on_trio.register("service", "earlier", ttl=TTL_S) as earlier:
        async with on_trio.register("service", "later", ttl=TTL_S):
            await until(lambda: not earlier.is_registered)
            await earlier.set_value("waiting")
            (found,) = (await on_trio.get("service")).kvs
            assert (found.value, found.version) == (b"later", 2)
        await until(lambda: earlier.is_registered)
        assert await on_trio.get_value("service") == b"waiting"


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("seed", range(12))
def test_a_service_follows_its_model_through_faults(seed):
    """The key belongs to the newest of two registrations, a counter is exact, and the cache reports both."""
    dice = random.Random(seed)
    with Cluster(3) as cluster, ExitStack() as stack:
        service, successor, operator = (cluster.client(timeout=BOUND_S) for _ in range(3))
        changes = stack.enter_context(operator.cache("app/")).changes()
        later = stack.enter_context(ExitStack())
        registrations = [stack.enter_context(service.register("app/service", "0", ttl=TTL_S))]
        snapshot, count = next(changes), 0

        def fail_over():
            leader = cluster.leader
            leader.kill()
            leader.start()

        for step in range(1, 15):
            choice = dice.choice(["value", "count", "succession", "delete", "revoke", "failover", "compact"])
            if choice == "value":
                dice.choice(registrations).set_value(str(step))
            elif choice == "count":
                count += 1
                service.update("app/count", lambda old: str(int(old or 0) + 1), ttl=TTL_S)
            elif choice == "succession" and len(registrations) == 1:
                registrations.append(later.enter_context(successor.register("app/service", "new", ttl=TTL_S)))
            elif choice == "succession":
                later.close()
                registrations.pop()
            elif choice == "delete" and len(registrations) == 1:  # otherwise either may get the key
                operator.delete("app/service")
            elif choice == "revoke" and len(registrations) == 1:
                operator.lease_revoke(operator.get("app/service").kvs[0].lease)
            elif choice == "failover":
                fail_over()
            elif choice == "compact":
                operator.compact(operator.put("other").header.revision)
            expected = {b"app/service": registrations[-1].value} | (
                {b"app/count": b"%d" % count} if count else {}
            )
            block_until(lambda wanted=expected: operator.get_dict("app/") == wanted)
            while snapshot != expected:
                previous, snapshot = snapshot, next(changes)
                assert snapshot.revision > previous.revision


async def test_a_value_that_is_rejected_after_an_outage_does_not_cost_the_key(on_trio, monkeypatch, caplog):
    async def unavailable(*_):
        monkeypatch.delattr(on_trio, "get")
        raise NotDone(errors.UNAVAILABLE, "no leader")

    async with on_trio.register("service", "first", ttl=TTL_S) as registered:
        monkeypatch.setattr(on_trio, "get", unavailable)
        await registered.set_value(b"x" * 2_000_000)
        await until(lambda: "too large" in caplog.text)
        assert await on_trio.get_value("service") == registered.value == b"first"
        assert registered.is_registered
