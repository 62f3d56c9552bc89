"""What a failed TakeBack says about its outcome."""

import json

import pytest

from clientctl import Client
from clientctl.requests import put_request, txn_request
from raftd.shared import errors
from tests.support.http import get
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.interpreted


@pytest.mark.parametrize(("transactions", "outcome"), [(0, "not-done"), (1, "unknown")])
async def test_a_part_that_fails_halfway_is_not_called_not_done(tmp_path, monkeypatch, transactions, outcome):
    async def fail_halfway(keys, part):
        for _ in range(transactions):
            await keys.execute_txn(txn_request([], [put_request("k", "restored")], []))
        raise errors.NO_LEADER.not_done()

    monkeypatch.setattr("proxyd.services.keys.take_back_part", fail_halfway)
    async with a_server(tmp_path, "proxy") as (address, _), Client([address], timeout=BOUND_S) as client:
        await client.put("k", "v")
        request = json.dumps({"key": "aw==", "past_revision": 1}).encode()
        answer = await get(address, "/v3/keys/take-back", method="POST", body=request)
    assert answer.headers.get("outcome") == outcome, answer.text
