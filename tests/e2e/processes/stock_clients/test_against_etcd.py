"""A real cluster and a real etcd under the same random operations and watches, over the wire."""

from pathlib import Path

import pytest

from tests.e2e.processes.stock_clients.differential import Differential, both

pytestmark = pytest.mark.needs("etcd")


async def test_replies_events_and_hashes_are_those_of_etcd(tmp_path: Path) -> None:
    """Hazards 33, 40, 41: at the proxy and at each node. `python -m
    tests.e2e.processes.stock_clients.differential` continues for longer."""
    async with both(tmp_path) as (ours, etcd):
        run = Differential(ours, etcd, seed=8)
        await run.run(2_500)
    assert run.events > 500, "hardly any event was shown to a watch"
    assert run.compacted > 200, "hardly anything was compacted"
    for what in (
        "TxnRequest",
        "LeaseGrantRequest",
        "LeaseKeepAliveRequest",
        "lease that ended",
        "HashKVRequest",
    ):
        assert run.counts[what], run.counts
    for what in ("mvcc: watcher range is empty", "watch below the compacted revision"):
        assert run.errors[what], run.errors
    assert len(run.errors) >= 10, f"hardly any error was provoked: {run.errors}"
