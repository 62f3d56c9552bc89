"""A program that relays TCP connections on loopback as if their servers were far away.

    python -m bench.clusters.delay_relay ROUND_TRIP_MS LISTEN_PORT=SERVER_PORT ...

It uses threads, because an event loop rounds its timers up to a millisecond.
"""

import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Queue
from threading import Event, Thread
from typing import Any, Final

CHUNK_BYTES: Final = 256 * 1024
CHUNKS_IN_FLIGHT: Final = 1024
"""Per direction. Above this, the sender is blocked."""


def _start(function: Callable[..., None], *arguments: Any) -> Thread:
    thread = Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _receive(source: socket.socket, in_transit: Queue[tuple[float, bytes]], delay_s: float) -> None:
    with suppress(OSError):  # a reset is passed on as the end of the stream
        while data := source.recv(CHUNK_BYTES):
            in_transit.put((time.monotonic() + delay_s, data))
    in_transit.put((time.monotonic() + delay_s, b""))


def _relay_one_direction(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Relay one direction until it ends."""
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    in_transit: Queue[tuple[float, bytes]] = Queue(CHUNKS_IN_FLIGHT)
    _start(_receive, source, in_transit, delay_s)
    # Any non-empty value starts the loop. An empty chunk marks the end of the stream.
    data = b"?"
    while data:
        due_at, data = in_transit.get()
        time.sleep(max(0.0, due_at - time.monotonic()))
        try:
            if data:
                target.sendall(data)
            else:
                target.shutdown(socket.SHUT_WR)
        except OSError:
            with suppress(OSError):
                source.shutdown(socket.SHUT_RDWR)  # ends `_receive`


def _relay(client: socket.socket, port: int, round_trip_s: float) -> None:
    time.sleep(round_trip_s)  # TCP's handshake
    with client, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
        replies = _start(_relay_one_direction, server, client, round_trip_s / 2)
        _relay_one_direction(client, server, round_trip_s / 2)
        replies.join()


def _serve(listener: socket.socket, port: int, round_trip_s: float) -> None:
    while True:
        _start(_relay, listener.accept()[0], port, round_trip_s)


def main(round_trip_ms: str, *links: str) -> None:
    for link in links:
        listen_port, server_port = map(int, link.split("="))
        _start(
            _serve, socket.create_server(("127.0.0.1", listen_port)), server_port, float(round_trip_ms) / 1000
        )
    Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
