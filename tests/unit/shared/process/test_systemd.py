"""Notifications to a systemd that is slow to read them."""

import socket
from pathlib import Path

import trio

from raftd.serving.process.systemd import ServiceManager
from tests.support.waiting import BOUND_S


async def test_a_busy_systemd_gets_the_latest_notification_of_each_kind_later(tmp_path: Path) -> None:
    """Its socket takes a few messages only; a lost one would show a wrong status for as long as the service
    runs, and a lost READY=1 would end it."""
    address = f"{tmp_path}/notify"
    with trio.fail_after(BOUND_S), trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        await systemd.bind(address)
        service = ServiceManager({"NOTIFY_SOCKET": address})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.retry_unsent)
            filled = 0
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as others:
                others.setblocking(False)
                others.connect(address)
                while True:
                    try:
                        others.send(b"of others")
                    except BlockingIOError:
                        break
                    filled += 1
            service.status("follower, term 7")
            service.ready()
            with service.reload():
                service.status("leader, term 8")
            for _ in range(filled):
                assert await systemd.recv(1024) == b"of others"
            heard = [(await systemd.recv(1024)).decode().partition("\n")[0] for _ in range(3)]
            assert heard == ["RELOADING=1", "STATUS=leader, term 8", "READY=1"]
            nursery.cancel_scope.cancel()


async def test_a_process_that_was_paused_pings_as_soon_as_it_works(autojump_clock, monkeypatch):
    manager, pinged_at = ServiceManager({"WATCHDOG_USEC": "30000000"}), []
    monkeypatch.setattr(manager, "_notify", lambda _: pinged_at.append(trio.current_time()))
    reasons = iter(["the node's main loop has not run for 20 s"])
    with trio.move_on_after(10):
        await manager.ping_watchdog(lambda: next(reasons, ""))
    assert pinged_at == [0.5, 8.0]
