"""Connects to the first endpoint that answers, and also dials the next one if an endpoint is slow to answer
(RFC 8305).

Each attempt is a generator, which yields whenever it has to wait for its socket. An attempt's *head start* is
the time for which it runs before the next one begins.
"""

import os
import selectors
import socket
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, suppress
lazy import ssl

from clientctl.arguments.default_timeouts import HEAD_START_MIN_S, HEAD_START_S, HEAD_START_SHARE
from clientctl.arguments.endpoints import host_of, parse_endpoint, parse_endpoints
from clientctl.tls import check_transport, networks_of
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.networks import allows
lazy from clientctl.cli.certificate_warning import warn_of_certificate
lazy from clientctl.cli.fast_start import tls
lazy from clientctl.cli.settings import Settings

_Attempt = Generator[tuple[socket.socket, int], None, socket.socket]


def dial(
    settings: Settings, endpoints: Sequence[str], preface: bytes, silence_s: float
) -> tuple[str, socket.socket]:
    """Return the address of a live server, and a socket to it on which only `preface` has been sent.

    Raises TimeoutError if no server has responded for `silence_s`, OSError if all attempts have failed, and
    ValueError for settings that the full client must handle, or refuse.
    """
    attempts = _attempts(settings, endpoints, preface)
    head_start_s = min(HEAD_START_S, HEAD_START_SHARE * settings.timeout, silence_s / 2)
    deadline = time.monotonic() + settings.timeout
    with ExitStack() as cleanup, selectors.DefaultSelector() as waiting:
        while time.monotonic() < deadline:
            ready = _ready(waiting, head_start_s)
            if not ready and waiting.get_map():
                # An attempt has used up its head start, so the others get shorter ones.
                head_start_s = HEAD_START_MIN_S
            if not ready and (another := next(attempts, None)):
                # Closing a generator closes its socket, unless it has finished and returned that socket.
                cleanup.callback(another[1].close)
                ready = [another]
            if not (ready := ready or _ready(waiting, min(silence_s, deadline - time.monotonic()))):
                break
            for address, attempt in ready:
                try:
                    with suppress(OSError):  # if all endpoints fail, the full client reports why
                        # Advance the attempt to its next wait. It ends with StopIteration once it is
                        # connected.
                        waiting.register(*next(attempt), (address, attempt))
                except StopIteration as connected:
                    # Checking our certificate means parsing it, which is slow. raftd refuses an incompatible
                    # one itself, so the warning is only needed for other servers.
                    if settings.cert and not tls.is_of_raftd(connected.value):
                        warn_of_certificate(settings.tls)
                    return address, connected.value
        raise TimeoutError if waiting.get_map() else ConnectionError


def _ready(waiting: selectors.BaseSelector, timeout_s: float) -> list[tuple[str, _Attempt]]:
    """Wait for attempts whose sockets are ready, and take them out of `waiting`."""
    events = waiting.select(timeout_s) if waiting.get_map() else []
    return [waiting.unregister(key.fileobj).data for key, _ in events]


def _attempts(settings: Settings, endpoints: Sequence[str], preface: bytes) -> Iterator[tuple[str, _Attempt]]:
    """Yield an attempt for each IP address of each endpoint. A name is resolved only when its turn comes."""
    if (
        settings.debug
        or settings.directory
        or settings.insecure_skip_tls_verify
        or not (settings.tls or settings.insecure_transport)
    ):
        raise ValueError("the full client handles these flags")
    networks = networks_of(settings.plaintext_networks)
    context = None
    # Validate all endpoints now. Otherwise, the full client might refuse the settings after a write has been
    # sent.
    parse_endpoints(settings.endpoints)
    check_transport(settings.endpoints, settings.tls, networks)
    if settings.tls:
        context = tls.context_of(settings)
    for endpoint in endpoints:
        host = host_of(endpoint)
        address = parse_endpoint(endpoint)
        if "://" in address:
            raise ValueError("the fast start is for TCP")
        with suppress(socket.gaierror):
            _, port = split_address(address)
            # Pass an ASCII name as bytes, because a str would load the IDNA codec, which slows the start.
            name = host.encode() if host.isascii() else host
            for family, _, _, _, target in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM):
                if context or allows(networks, str(target[0])):
                    yield address, _attempt(family, target, context, host, preface)


def _attempt(
    family: int, target: tuple[object, ...], context: ssl.SSLContext | None, host: str, preface: bytes
) -> _Attempt:
    """Connect, and wait until the server has spoken: the kernel accepts connections even for a hung one."""
    connection = socket.socket(family)
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(BlockingIOError):
            connection.connect(target)
        yield connection, selectors.EVENT_WRITE
        if code := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        if context:
            connection = tls.wrapped(context, connection, host)
            yield from tls.handshake(connection, host)
        connection.sendall(preface)
        if not context:
            yield connection, selectors.EVENT_READ
        return connection
    except BaseException:  # includes GeneratorExit, when the attempt is abandoned
        connection.close()
        raise
