"""Clients at every proxy and node that record all their calls, and periodic compactions."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import cycle
from random import Random

import trio
from google.protobuf.message import Message

from clientctl.errors import KeyValueError, NotDone
from raftd.shared import errors
from tests.e2e.torture.clients import Send, Stock, by_etcdctl, by_library
from tests.e2e.torture.cluster import Cluster
from tests.e2e.torture.report import Report
from tests.e2e.torture.requests import Requests
from tests.e2e.torture.watchers import Watchers
from tests.harness.histories.records import Outcome

TASKS_PER_SESSION = 2
ETCDCTL_PAUSE_S = 4.0
BURST_CALLS = 3
"""All clients wake together and make so many calls, which thus overlap even under a light load."""
COMPACTION_PAUSE_S = 10.0
KEPT_REVISIONS = 40


async def recorded(report: Report, client: str, send: Send, request: Message) -> Message | None:
    """Make a call and note it; return its response, if it has one."""
    call = report.history.begin(client, request, report.now())
    try:
        call.answer(await send(request), report.now())
    except NotDone as error:
        lacks_lease = (error.code, error.text) == errors.LEASE_NOT_FOUND
        if error.code in (errors.PERMISSION_DENIED, errors.UNAUTHENTICATED):
            report.counts["calls refused for their user"] += 1
        call.refuse(report.now(), Outcome.NO_LEASE if lacks_lease else Outcome.NOT_DONE)
    except KeyValueError:
        call.refuse(report.now(), Outcome.UNKNOWN)
    return call.response


@asynccontextmanager
async def load(
    cluster: Cluster, watchers: Watchers, seed: int, rate: float, users: Sequence[str]
) -> AsyncIterator[trio.Nursery]:
    """Make up to `rate` calls per second while the block runs. Clients sign in as `users`, if any."""
    names = cycle(users or [""])
    async with AsyncExitStack() as stack:
        sessions = {
            f"library@{name}": await stack.enter_async_context(cluster.client_of(machines, next(names)))
            for name, machines in (("proxies", cluster.proxies[::-1]), ("nodes", cluster.nodes))
        }
        channels = {
            f"grpcio@{machine.name}": stack.enter_context(Stock(machine.address, cluster.tls, next(names)))
            for machine in cluster.machines
        }
        nursery = await stack.enter_async_context(trio.open_nursery())
        senders = {name: channel.send for name, channel in channels.items()}
        for name, client in sessions.items():
            senders |= {f"{name}.{task}": partial(by_library, client) for task in range(TASKS_PER_SESSION)}
            nursery.start_soon(watchers.by_library, name, client)
        for name, send in senders.items():
            nursery.start_soon(_call_in_bursts, cluster.report, name, send, seed, rate / len(senders))
        nursery.start_soon(_call_by_etcdctl, cluster, seed, next(names))
        nursery.start_soon(watchers.by_grpcio, channels)
        nursery.start_soon(_compact, cluster, watchers)
        yield nursery
        nursery.cancel_scope.cancel()


async def _call_in_bursts(report: Report, name: str, send: Send, seed: int, rate: float) -> None:
    requests = Requests(name, Random(f"{seed} {name}"))
    while True:
        await trio.sleep(-report.now() % (BURST_CALLS / rate))
        for _ in range(BURST_CALLS):
            if (response := await recorded(report, name, send, requests.any())) is None:
                break
            requests.learn(response)
            report.answers.unpark_all()


async def _call_by_etcdctl(cluster: Cluster, seed: int, user: str) -> None:
    requests = Requests("etcdctl", Random(seed))
    send = partial(
        by_etcdctl, ",".join(proxy.record.client_url for proxy in cluster.proxies), cluster.tls, user
    )
    while True:
        await recorded(cluster.report, "etcdctl", send, requests.plain())
        await trio.sleep(ETCDCTL_PAUSE_S)


async def _compact(cluster: Cluster, watchers: Watchers) -> None:
    while True:
        await trio.sleep(COMPACTION_PAUSE_S)
        with suppress(KeyValueError):
            await cluster.operator.compact(max(1, watchers.revision - KEPT_REVISIONS))
            cluster.report.counts["compactions"] += 1
