"""Tells systemd about a daemon, by the protocol of sd_notify(3): ready, status, reloading, stopping, alive.

Without NOTIFY_SOCKET in the environment every call does nothing. Only `raftd.shared.process.daemon` uses this
module.
"""

import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import structlog
import trio

SIGNS_OF_LIFE: Final = 4
"""Signs of life in the time that systemd's watchdog allows; two would do if none were ever late."""

_SOCKET: Final = "NOTIFY_SOCKET"


class ServiceManager:
    """systemd, if it has started this process. It may be too busy to take a message: then the last one of
    each kind is kept, and `tell_late` repeats it."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        address = environ.get(_SOCKET, "")
        # "@" stands for the zero byte of an abstract socket's name.
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self._socket: socket.socket | None = None
        self._untold: dict[str, str] = {}
        self._late = trio.Event()
        self._watchdog_interval_s = _watchdog_interval_s(environ)
        self._is_ready = False

    def ready(self) -> None:
        """Say that the program listens, and has read its data."""
        self._is_ready = True
        self._notify("READY=1")

    def status(self, line: str) -> None:
        """Set the line that `systemctl status` shows, for example "follower term 7"."""
        self._notify(f"STATUS={line}")

    @contextmanager
    def reload(self) -> Iterator[None]:
        """Surrounds a reload. With Type=notify-reload `systemctl reload` returns at its end; with
        Type=notify, as in our units, it does not wait."""
        if self._is_ready:
            self._notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        yield
        if self._is_ready:
            self._notify("READY=1")

    def stopping(self) -> None:
        self._notify("STOPPING=1")

    async def show_life(self, why_not_alive: Callable[[], str]) -> None:
        """Feed the watchdog until cancelled, if there is one, as long as Trio's loop turns and
        `why_not_alive` gives no reason. If that lasts, systemd ends the process."""
        if self._watchdog_interval_s is None:
            return
        said = ""
        while True:
            reason = why_not_alive()
            if not reason:
                self._notify("WATCHDOG=1")
            elif reason != said:
                structlog.get_logger().error("the watchdog gets no sign of life", reason=reason)
            said = reason
            await trio.sleep(self._watchdog_interval_s)

    async def tell_late(self) -> None:
        """Repeat messages that systemd did not take at once, until cancelled."""
        try:
            while True:
                await self._late.wait()
                self._late = trio.Event()
                if self._socket is not None:
                    # The socket is connected, so the kernel says when the other side has room again.
                    await trio.lowlevel.wait_writable(self._socket)
                self._tell()
        finally:
            self._close()

    def _notify(self, message: str) -> None:
        if self._address:
            kind = message.partition("=")[0]
            self._untold.pop(kind, None)  # the new one goes behind what came before it
            self._untold[kind] = message
            self._tell()

    def _tell(self) -> None:
        while self._untold:
            kind, message = next(iter(self._untold.items()))
            try:
                if self._socket is None:
                    self._socket = _connected(self._address)
                self._socket.send(message.encode())
            except BlockingIOError:
                self._late.set()
                return
            except OSError as error:
                structlog.get_logger().warning("cannot notify systemd", message=message, error=str(error))
                self._close()
            del self._untold[kind]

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
    return int(allowed_us) / 1_000_000 / SIGNS_OF_LIFE
