"""--max-txn-ops and --max-request-bytes: larger requests pass through all members and proxies."""

from pathlib import Path

import pytest

from raftd.kv.limits import LIMITS
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.transport.client.channel import connect
from tests.support.methods import KV
from tests.support.nodes.calls import refused
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S, until

RAISED = {"max_txn_operations": 1 << 40, "max_request_bytes": 1 << 40}
LARGE = bytes(LIMITS.max_request_bytes - 100)


def puts(count: int) -> rpc_pb2.TxnRequest:
    operations = [rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"%d" % it)) for it in range(count)]
    return rpc_pb2.TxnRequest(success=operations)


@pytest.mark.slow
async def test_large_requests_reach_every_member(tmp_path: Path) -> None:
    async with serving(tmp_path, 3, **RAISED) as members, proxy_of(members) as address:
        absent = (await members.followers())[0]
        await absent.stop()
        for member in (it for it in members.all if it is not absent):
            await member.put(b"large", LARGE)
            assert len((await member.call(KV["Txn"], puts(1000))).responses) == 1000
        async with connect(address, isolated=True) as channel:
            request = rpc_pb2.PutRequest(key=b"large", value=LARGE)
            await channel.unary(KV["Put"], request, timeout=BOUND_S, wait_for_ready=True)
            await channel.unary(KV["Txn"], puts(1000), timeout=BOUND_S)
            request.value += bytes(200)
            with pytest.raises(Status) as raised:
                await channel.unary(KV["Put"], request, timeout=BOUND_S)
            assert raised.value.args[:2] == errors.REQUEST_TOO_LARGE
        members.start(absent)
        await until(lambda: absent.process.is_ready.is_set())
        assert await absent.get(b"large") == LARGE
        await absent.stop()
        members.start(absent)
        await until(lambda: absent.process.is_ready.is_set())
        assert await absent.get(b"large") == LARGE


async def test_what_is_above_the_bounds_is_refused(tmp_path: Path) -> None:
    async with serving(tmp_path, 1, max_txn_operations=200, max_request_bytes=5000) as members:
        (member,) = members.all
        assert len((await member.call(KV["Txn"], puts(200))).responses) == 200
        assert (await refused(member, KV["Txn"], puts(201)))[:2] == errors.TOO_MANY_OPERATIONS
        large = rpc_pb2.PutRequest(key=b"k", value=bytes(5000))
        assert (await refused(member, KV["Put"], large))[:2] == errors.REQUEST_TOO_LARGE


@pytest.mark.parametrize("limit", [50, 200])
@pytest.mark.parametrize("kind", ["request_range", "request_put"])
async def test_the_limit_on_operations_is_the_same_through_a_proxy(tmp_path, limit, kind):
    def txn(count):
        return rpc_pb2.TxnRequest(success=[{kind: {"key": b"%d" % number}} for number in range(count)])

    async with serving(tmp_path, 1, max_txn_operations=limit) as members, proxy_of(members) as address:
        (member,) = members.all
        assert len((await member.call(KV["Txn"], txn(limit))).responses) == limit
        assert (await refused(member, KV["Txn"], txn(limit + 1)))[:2] == errors.TOO_MANY_OPERATIONS
        async with connect(address, isolated=True) as channel:
            await channel.unary(KV["Txn"], txn(limit), timeout=BOUND_S, wait_for_ready=True)
            with pytest.raises(Status) as raised:
                await channel.unary(KV["Txn"], txn(limit + 1), timeout=BOUND_S)
            assert errors.TOO_MANY_OPERATIONS.matches(raised.value)
