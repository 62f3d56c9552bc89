"""The library's reads do not wait for a member while another could answer."""

import pytest

from clientctl.client import Client
from clientctl.requests import range_request
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S

READS = {
    "get": lambda client: client.get("k"),
    "serializable": lambda client: client.get("k", consistency="serializable"),
    "transaction": lambda client: client.txn([], [range_request("k")]),
}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("kind", READS)
async def test_a_read_leaves_a_member_that_does_not_answer(tmp_path, monkeypatch, kind):
    async with serving(tmp_path, 3) as members:
        slow, other = await members.followers()
        await other.put(b"k", b"v")
        async with Client([slow.address, other.address], timeout=BOUND_S) as client:
            revision = (await client.get("k")).header.revision
            monkeypatch.setattr(slow.node, "read", lambda *reads: None)
            for _ in range(2):
                header = (await READS[kind](client)).header
                assert (header.member_id, header.revision) == (other.node.node_id, revision)
