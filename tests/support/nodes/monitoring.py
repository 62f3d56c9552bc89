"""A member's monitoring pages and metrics."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from raftd.monitoring.endpoints import NodeMonitoring
from tests.support.http import get
from tests.support.nodes.serving import Member
from tests.support.waiting import BOUND_S


@asynccontextmanager
async def pages(member: Member, *, formed: bool = True) -> AsyncIterator[str]:
    monitoring = NodeMonitoring(member.node._store)
    if formed:
        monitoring.show(member.node, member.server.services.metrics, member.server.membership)
    async with trio.open_nursery() as nursery:
        (address,) = await nursery.start(monitoring.pages.serve, ["127.0.0.1:0"])
        with trio.fail_after(BOUND_S):
            yield address
        nursery.cancel_scope.cancel()


async def samples(address: str) -> list[Sample]:
    text = (await get(address, "/metrics")).text
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


async def metrics(address: str) -> dict[str, float]:
    """The values of metrics; a label's value follows the name."""
    return {" ".join((it.name, *it.labels.values())): it.value for it in await samples(address)}
