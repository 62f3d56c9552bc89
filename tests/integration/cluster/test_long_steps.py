"""No request does the bulk of its work in one step of the event loop.

Only compiled code keeps the GIL on another thread, which `tests/e2e/processes/test_long_steps.py` measures.
"""

import json
from dataclasses import replace

import pytest

from raftd.shared.limits import WATCH_FRAGMENT_BYTES
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from raftd.watch import publisher
from tests.support.large_requests import (
    ALL,
    READS,
    copies_by_turn,
    fill,
    in_grpc,
    no_turn_longer_than,
    watch_deletion,
    watch_in_json,
)
from tests.support.methods import KV
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S

KEYS = 75_000
"""Enough for the cheapest read to take far longer than its attempt on the event loop, whose cost is fixed."""
SHARE_MAX = 0.25


@pytest.mark.slow
@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_the_loop_turns_during_every_large_request(tmp_path, monkeypatch, via):
    # A sixth of the usual size, so that these keys make as many fragments as a large database.
    monkeypatch.setattr(
        publisher, "LIMITS", replace(publisher.LIMITS, fragment_bytes=WATCH_FRAGMENT_BYTES // 6)
    )
    async with a_server(tmp_path, via) as (address, _), connect(address, isolated=True) as channel:
        await fill(channel, KEYS)
        for name, read in READS.items():
            print(name)
            with no_turn_longer_than(SHARE_MAX):
                assert len(await read(channel)) > 10 * KEYS
        with no_turn_longer_than(SHARE_MAX):
            request = await watch_deletion(channel)
        with no_turn_longer_than(SHARE_MAX):
            line = await watch_in_json(channel, request)
        assert len(json.loads(line)["result"]["events"]) == KEYS


@pytest.mark.slow
@pytest.mark.parametrize("via", ["node", "proxy"])
async def test_the_largest_reply_of_a_write_is_not_copied_all_the_way_in_one_step(tmp_path, via):
    async with a_server(tmp_path, via) as (address, node), connect(address, isolated=True) as channel:
        for number in range(32):
            put = rpc.PutRequest(key=b"k/%d" % number, value=bytes(1_000_000))
            filled = (await channel.unary(KV["Put"], put, timeout=BOUND_S)).header.revision
        with copies_by_turn(16_000_000, lambda: node.revision > filled) as copies:
            reply = await in_grpc(KV["DeleteRange"], rpc.DeleteRangeRequest(**ALL, prev_kv=True))(channel)
        assert len(rpc.DeleteRangeResponse.FromString(bytes(reply)).prev_kvs) == 32
        assert 0 < max(copies) <= 2
