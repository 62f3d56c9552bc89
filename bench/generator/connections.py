"""Opens a load generator's connections, in the protocol that its workload names.

| protocol | connection |
|---|---|
| `session` | `SessionConnection` |
| `etcd` | `EtcdConnection` over our own transport |
| `grpcio` | `EtcdConnection` over grpcio |
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import cast

from bench.config import HEAD_START_S
from bench.generator.etcd_connection import Channel, EtcdConnection
from bench.generator.operations import Connection
from bench.generator.session_connection import SessionConnection
from bench.generator.workload import Workload
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.endpoint_race import EndpointRace
from clientctl.connection.link import Dial
lazy from bench.generator.grpcio_channel import dial_grpcio  # grpcio's threads would disturb other runs


def rotated_endpoints(workload: Workload) -> Iterator[tuple[str, ...]]:
    """Yield the endpoint list for each connection of this process, rotated so that each starts with a
    different one."""
    for number in range(workload.connections):
        first = (workload.worker + number * workload.workers) % len(workload.endpoints)
        yield workload.endpoints[first:] + workload.endpoints[:first]


def _dial_of(workload: Workload) -> Callable[[str], AbstractAsyncContextManager[Channel]]:
    if workload.protocol != "grpcio":
        return workload.credentials.dialling()
    # A `Dial` also offers streams, which `EtcdConnection` never opens.
    return workload.credentials.dialling(cast(Dial, partial(dial_grpcio, workload.tls)))


def race_of(workload: Workload) -> EndpointRace:
    """Return the object that finds out which of the workload's endpoints are down."""
    return EndpointRace(workload.endpoints, workload.credentials.dialling(), head_start_s=HEAD_START_S)


@asynccontextmanager
async def open_connections(workload: Workload) -> AsyncIterator[list[Connection]]:
    """Open the workload's connections, spread across its endpoints."""
    async with AsyncExitStack() as stack:
        opened: list[Connection] = []
        dial = _dial_of(workload)
        race = race_of(workload)
        for endpoints in rotated_endpoints(workload):
            if workload.protocol == "session":
                client = await stack.enter_async_context(
                    workload.credentials.client(endpoints, workload.timeout_s)
                )
                client.race.head_start_s = HEAD_START_S
                opened.append(SessionConnection(client, workload))
            else:
                channels = [
                    await stack.enter_async_context(dial(parse_endpoint(endpoint)))
                    for endpoint in await race.live_first(endpoints)
                ]
                opened.append(EtcdConnection(channels, workload))
        yield opened
