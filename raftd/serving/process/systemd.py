"""Notifies systemd of a daemon's state through the sd_notify(3) protocol: ready, status, reloading, stopping,
watchdog.

Without NOTIFY_SOCKET in the environment, every call is a no-op. Used only by `raftd.serving.process.daemon`.
"""

import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import structlog
import trio

from raftd.shared.limits import CHECK_S

PINGS_PER_TIMEOUT: Final = 4
"""Watchdog pings per watchdog timeout. Two would suffice if none were ever late."""

_SOCKET: Final = "NOTIFY_SOCKET"


class ServiceManager:
    """The connection to systemd, if it started this process. If systemd is too busy to accept a message, the
    latest one of each kind is queued, and `retry_unsent` retries it."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        address = environ.get(_SOCKET, "")
        # "@" represents the leading zero byte of an abstract socket's name.
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self._socket: socket.socket | None = None
        self._unsent: dict[str, str] = {}
        self._retry_needed = trio.Event()
        self._watchdog_interval_s = _watchdog_interval_s(environ)
        self._is_ready = False

    def ready(self) -> None:
        """Report that the program has loaded its data and is listening."""
        self._is_ready = True
        self._notify("READY=1")

    def status(self, line: str) -> None:
        """Set the line that `systemctl status` shows, for example "follower term 7"."""
        self._notify(f"STATUS={line}")

    @contextmanager
    def reload(self) -> Iterator[None]:
        """Report a reload for the duration of the block. With Type=notify-reload, `systemctl reload` waits
        for it; with Type=notify, as in our units, it does not."""
        if self._is_ready:
            self._notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        yield
        if self._is_ready:
            self._notify("READY=1")

    def stopping(self) -> None:
        self._notify("STOPPING=1")

    async def ping_watchdog(self, why_not_alive: Callable[[], str]) -> None:
        """Ping the watchdog, if there is one, until cancelled. Pings stop while the event loop is stuck or
        `why_not_alive` returns a reason; if that lasts, systemd kills the process."""
        if self._watchdog_interval_s is None:
            return
        failures = 0
        while True:
            reason = why_not_alive()
            failures = failures + 1 if reason else 0
            if not reason:
                self._notify("WATCHDOG=1")
            elif failures == 2:  # the first may only show that the whole process was paused
                structlog.get_logger().error("not notifying the systemd watchdog", reason=reason)
            await trio.sleep(min(CHECK_S, self._watchdog_interval_s) if reason else self._watchdog_interval_s)

    async def retry_unsent(self) -> None:
        """Retry the messages that systemd did not accept immediately, until cancelled."""
        try:
            while True:
                await self._retry_needed.wait()
                self._retry_needed = trio.Event()
                if self._socket is not None:
                    # The socket is connected, so it becomes writable when the receiver has capacity again.
                    await trio.lowlevel.wait_writable(self._socket)
                self._send_queued()
        finally:
            self._close()

    def _notify(self, message: str) -> None:
        if self._address:
            kind = message.partition("=")[0]
            self._unsent.pop(kind, None)  # moves this kind to the end of the queue
            self._unsent[kind] = message
            self._send_queued()

    def _send_queued(self) -> None:
        while self._unsent:
            kind, message = next(iter(self._unsent.items()))
            try:
                if self._socket is None:
                    self._socket = _connected(self._address)
                self._socket.send(message.encode())
            except BlockingIOError:
                self._retry_needed.set()
                return
            except OSError as error:
                structlog.get_logger().warning("cannot notify systemd", message=message, error=str(error))
                self._close()
            del self._unsent[kind]

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _connected(address: str) -> socket.socket:
    to_systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        to_systemd.setblocking(False)
        to_systemd.connect(address)
    except OSError:
        to_systemd.close()
        raise
    return to_systemd


def _watchdog_interval_s(environ: Mapping[str, str]) -> float | None:
    allowed_us, pid = environ.get("WATCHDOG_USEC", ""), environ.get("WATCHDOG_PID", "")
    if not allowed_us.isdecimal() or int(allowed_us) == 0 or pid not in ("", str(os.getpid())):
        return None
    return int(allowed_us) / 1_000_000 / PINGS_PER_TIMEOUT
