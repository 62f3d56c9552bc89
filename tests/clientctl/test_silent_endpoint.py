"""A call to one endpoint waits for a silent server for as long as its timeouts say."""

import math
import socket

import pytest
import trio

from clientctl.client import Client
from clientctl.errors import NotDone


@pytest.mark.parametrize(
    ("timeout", "dial_timeout", "waited"), [(0.5, math.inf, 0.5), (7.5, math.inf, 7.5), (9, 2.5, 3)]
)
async def test_status_honours_its_timeout(autojump_clock, timeout, dial_timeout, waited):
    with socket.create_server(("127.0.0.1", 0)) as paused:
        endpoint = f"127.0.0.1:{paused.getsockname()[1]}"
        async with Client([endpoint], dial_timeout=dial_timeout) as client:
            began = trio.current_time()
            with pytest.raises(NotDone):
                await client.status(endpoint, timeout=timeout)
            assert trio.current_time() - began == pytest.approx(waited, abs=0.3)
