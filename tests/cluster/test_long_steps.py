"""No request does the bulk of its work in one step of the event loop.

Only compiled code keeps the GIL on another thread, which `tests/processes/test_long_steps.py` measures.
"""

import json
from dataclasses import replace

import pytest

from raftd.shared.limits import WATCH_FRAGMENT_BYTES
from raftd.shared.transport.client.channel import connect
from raftd.watch import publisher
from tests.support.large_requests import READS, fill, no_turn_longer_than, watch_deletion, watch_in_json
from tests.support.nodes.via import a_server

KEYS = 30_000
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
