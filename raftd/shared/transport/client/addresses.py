"""Resolves a server's name, and connects to the first of its addresses that answers.

`trio.open_tcp_stream` does both in one step, so a slow DNS lookup would use up the time for connecting.
"""

import socket
from typing import Final

import trio

from raftd.shared.errors import UNAVAILABLE, Status
from raftd.shared.limits import CACHE_ENTRIES
from raftd.shared.outcomes import Outcome
from raftd.shared.reasons import Reason
from raftd.shared.settings.hosts import split_address
from raftd.shared.tasks.awake_clock import Timeout
from raftd.shared.tasks.clock import current_time
from raftd.shared.transport.options import CONNECT_S_MAX
lazy from raftd.shared.log import get_logger

SLOW_DNS_S: Final = 0.9
"""A server logs a lookup that takes this long, once for each name."""
NEXT_ADDRESS_S: Final = 0.25
"""If a name has several addresses, the next one is tried too after this time."""

_logged_hosts: Final[set[str]] = set()


async def resolve(address: str, logs_slow_dns: bool) -> list[str]:
    """Return the IP addresses for "host:port". Raises Status."""
    host, port = split_address(address)
    reason, began_at = f"no DNS answer within {CONNECT_S_MAX:g} s", current_time()
    with Timeout(CONNECT_S_MAX):
        try:
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            reason = str(error.strerror)
        except RuntimeError as error:  # a lookup needs a thread, and the process may be at its limit
            reason = str(error)
        else:
            if logs_slow_dns and (took_s := current_time() - began_at) >= SLOW_DNS_S:
                _log_slow_lookup(host, took_s)
            return list(dict.fromkeys([_host_of(sockaddr) for _, _, _, _, sockaddr in found]))
    text = f"errors resolving {address}: {reason}"
    raise Status(UNAVAILABLE, text, Outcome.NOT_DONE, reason=Reason.NAME_NOT_RESOLVED)


def _host_of(sockaddr: tuple[object, ...]) -> str:
    """Return the IP address, with the scope of a link-local one."""
    return f"{sockaddr[0]}%{sockaddr[3]}" if sockaddr[3:] and sockaddr[3] else str(sockaddr[0])


def _log_slow_lookup(host: str, took_s: float) -> None:
    """Warn once for each name."""
    if host not in _logged_hosts and len(_logged_hosts) < CACHE_ENTRIES:
        _logged_hosts.add(host)

        event = (
            "a DNS lookup was slow, which delays each connection: check the name servers in /etc/resolv.conf"
        )
        get_logger().warning(event, host=host, seconds=round(took_s, 1))


async def connect_to_any(hosts: list[str], port: int) -> trio.SocketStream:
    """Try the addresses in order, overlapping slow attempts (RFC 8305). Raises the last OSError."""
    if len(hosts) == 1:
        return await trio.open_tcp_stream(hosts[0], port)
    streams: list[trio.SocketStream] = []
    failures: list[OSError] = []

    async def attempt(host: str, failed: trio.Event) -> None:
        try:
            streams.append(await trio.open_tcp_stream(host, port))
            nursery.cancel_scope.cancel()
        except OSError as error:
            failures.append(error)
            failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(attempt, host, failed := trio.Event())
                with trio.move_on_after(NEXT_ADDRESS_S):
                    await failed.wait()
        if not streams:
            raise failures[-1]
        return streams.pop(0)
    finally:
        for stream in streams:
            stream.socket.close()
