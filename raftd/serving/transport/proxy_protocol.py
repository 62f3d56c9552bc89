"""Reads the header in which a load balancer names a connection's client: HAProxy's PROXY protocol.

NGINX sends version 1, which is a line of text, and AWS's load balancers send version 2, which is binary.
"""

import re
import socket
from typing import Final

import trio

_V1_PREFIX: Final = b"PROXY "
_V1_LINE: Final = re.compile(rb"PROXY (?:UNKNOWN.*|TCP([46]) ([0-9A-Fa-f:.]+) \S+ (\d{1,5}) \d{1,5})\r\n")
_V1_BYTES_MAX: Final = 107
_V2_PREFIX: Final = b"\r\n\r\n\x00\r\nQUIT\n"
_V2_HEAD_BYTES: Final = 16
_V2_LOCAL: Final = 0x20
_V2_PROXY: Final = 0x21
_V2_FAMILIES: Final = {0x11: (socket.AF_INET, 4), 0x21: (socket.AF_INET6, 16)}
"""The codes of TCP over IPv4 and IPv6, with the size of an address."""
_MALFORMED: Final = "its PROXY header is malformed"
PREFIX_BYTES: Final = len(_V1_PREFIX)
"""This many bytes tell a header from TLS and HTTP."""


def begins_header(data: bytes) -> bool:
    return data[:PREFIX_BYTES] in (_V1_PREFIX, _V2_PREFIX[:PREFIX_BYTES])


async def read_header(connected: socket.socket) -> tuple[str, int] | None:
    """Read the header, and nothing beyond it. Return the client's IP address and port, or None if the header
    has none, as with a health check. Raises ValueError with the reason for a refusal, or OSError."""
    head = await _receive_exactly(connected, PREFIX_BYTES)
    if not begins_header(head):
        raise ValueError("it is in --proxy-protocol-networks, but did not send a PROXY header")
    if head == _V1_PREFIX:
        while not head.endswith(b"\n") and len(head) < _V1_BYTES_MAX:
            # Peek first, so as to consume nothing beyond the end of the line.
            arrived = await _receive(connected, _V1_BYTES_MAX - len(head), socket.MSG_PEEK)
            head += connected.recv(arrived.find(b"\n") + 1 or len(arrived))
        return _client_in_line(head)
    head += await _receive_exactly(connected, _V2_HEAD_BYTES - len(head))
    command, protocol = head[12], head[13]
    if not head.startswith(_V2_PREFIX) or command not in (_V2_LOCAL, _V2_PROXY):
        raise ValueError(_MALFORMED)
    body = await _receive_exactly(connected, int.from_bytes(head[14:], "big"))
    if command == _V2_LOCAL or protocol not in _V2_FAMILIES:
        return None
    family, size = _V2_FAMILIES[protocol]
    # The body begins with the source and destination addresses, followed by two ports of 2 bytes each.
    if len(body) < 2 * size + 4:
        raise ValueError(_MALFORMED)
    return socket.inet_ntop(family, body[:size]), int.from_bytes(body[2 * size : 2 * size + 2], "big")


def _client_in_line(line: bytes) -> tuple[str, int] | None:
    fields = _V1_LINE.fullmatch(line)
    if fields is None or int(fields[3] or 0) > 0xFFFF:
        raise ValueError(_MALFORMED)
    if not fields[1]:
        return None
    family = socket.AF_INET if fields[1] == b"4" else socket.AF_INET6
    try:
        return socket.inet_ntop(family, socket.inet_pton(family, fields[2].decode())), int(fields[3])
    except OSError:
        raise ValueError(_MALFORMED) from None


async def _receive_exactly(connected: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += await _receive(connected, size - len(data))
    return data


async def _receive(connected: socket.socket, size_max: int, flags: int = 0) -> bytes:
    try:
        data = connected.recv(size_max, flags)
    except BlockingIOError:
        await trio.lowlevel.wait_readable(connected)
        data = connected.recv(size_max, flags)
    if not data:
        raise ConnectionResetError
    return data
