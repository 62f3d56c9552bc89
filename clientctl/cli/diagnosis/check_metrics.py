"""Reads a server's metrics over HTTP from its client address, where etcd serves them too."""

import http.client
import ssl
from typing import Final

import trio

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.config import METRICS_TIMEOUT_S
from clientctl.errors import NotDone
from clientctl.tls import Credentials, Tls
from raftd.shared import errors
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.networks import OUTSIDE_TEXT, Networks, allows
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tls.contexts import client_context
from raftd.shared.tls.host_names import check_server_name, indicated_name

METRICS_BYTES_MAX: Final = 16 << 20
"""The largest metrics response that is read."""


async def read_metric(endpoint: str, name: str, tls: Tls, networks: Networks = ()) -> float:
    """Return the value of a metric without labels. Raises `NotDone`."""
    context = client_context(await Credentials(tls).present(), "http/1.1") if tls else None
    try:
        text = await trio.to_thread.run_sync(_read, endpoint, context, networks, abandon_on_cancel=True)
    except (OSError, http.client.HTTPException) as error:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        raise NotDone(errors.UNAVAILABLE, f"{endpoint}: cannot read the metrics: {reason}") from None
    for line in text.splitlines():
        if line.startswith(f"{name} "):
            return float(line.split()[1])
    raise NotDone(errors.NOT_FOUND, f"{endpoint} has no metric {name}")


def _read(endpoint: str, context: ssl.SSLContext | None, networks: Networks) -> str:
    address = parse_endpoint(endpoint)
    if socket_path(address):
        raise NotDone(
            errors.INVALID_ARGUMENT,
            f"metrics cannot be read from a Unix socket; give HOST:PORT for {endpoint}",
        )
    host, port = split_address(address)
    connection = http.client.HTTPConnection(host, port, timeout=METRICS_TIMEOUT_S)
    try:
        connection.connect()
        if context is None and not allows(networks, peer := connection.sock.getpeername()[0]):
            raise ConnectionError(f"{peer} {OUTSIDE_TEXT}")
        if context is not None:
            connection.sock = context.wrap_socket(connection.sock, server_hostname=indicated_name(host))
            check_server_name(connection.sock, host)
        connection.request("GET", "/metrics")
        return connection.getresponse().read(METRICS_BYTES_MAX).decode("utf-8", "replace")
    finally:
        connection.close()
