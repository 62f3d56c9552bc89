"""How a client detects a hung server."""

import math
from struct import pack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from raftd.shared.errors import Status
from raftd.shared.http2 import frames
from raftd.shared.http2.frames import ErrorCode
from raftd.shared.transport.client import connection as client_connection
from raftd.shared.transport.client.connection import DialedConnection
from raftd.shared.transport.options import Liveness


@pytest.fixture
def clock(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> MockClock:
    monkeypatch.setattr(client_connection, "time", SimpleNamespace(monotonic=trio.current_time))
    return autojump_clock


async def pinged_at(monkeypatch: pytest.MonkeyPatch, address: str, answers: int) -> list[float]:
    """When an idle connection pings a server that stops to answer; the last one is when it gives up."""
    began = trio.current_time()
    liveness = Liveness(after_s=2.0, timeout_s=1.0, without_calls=True, pause_s=6.0)
    connection = DialedConnection(
        Mock(progress_at=lambda: -math.inf, unsent_bytes=0, is_closed=False), address, "http", 1, liveness
    )
    asked: list[float] = []

    def ping() -> None:
        asked.append(trio.current_time() - began)
        if len(asked) <= answers:
            connection._received_at = trio.current_time()

    def close(failure: Status) -> None:
        asked.append(trio.current_time() - began)
        assert failure.text == "the server does not answer"
        watching.cancel()

    monkeypatch.setattr(connection._http2, "ping", ping)
    monkeypatch.setattr(connection, "close", close)
    with trio.CancelScope() as watching:
        await connection._keep_alive()
    return asked


async def test_a_silent_server_is_asked_now_and_then_until_it_does_not_answer(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd ends the connection of a client that asks too often."""
    assert await pinged_at(monkeypatch, "127.0.0.1:1", 2) == pytest.approx([2, 8, 14, 15])


async def test_a_server_that_complains_is_asked_less_often(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    complaint = frames.frame(
        frames.GOAWAY, 0, 0, pack(">II", 0, ErrorCode.ENHANCE_YOUR_CALM) + b"too_many_pings"
    )
    for pause_s in (330, 660):
        connection = DialedConnection(
            Mock(unsent_bytes=0), "127.0.0.1:1", "http", 1, Liveness(2, 1, without_calls=True)
        )
        connection._on_data(frames.frame(frames.SETTINGS, 0, 0, b"") + complaint)
        asked = await pinged_at(monkeypatch, "127.0.0.1:1", 2)
        assert asked == pytest.approx([2, 2 + pause_s, 2 + 2 * pause_s, 3 + 2 * pause_s])
    assert await pinged_at(monkeypatch, "127.0.0.1:2", 0) == pytest.approx([2, 3])
