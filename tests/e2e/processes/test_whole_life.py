"""The real programs from the start of a cluster to its end: the one test of `make test` with a cluster of
processes."""

import os
from pathlib import Path

import pytest
import trio

from tests.support.processes.cluster import running_cluster
from tests.support.processes.commands import run_python
from tests.support.waiting import BOUND_S


async def test_start_put_get_watch_kill_the_leader_restart_and_stop(tmp_path: Path) -> None:
    with trio.fail_after(BOUND_S):
        async with running_cluster(tmp_path) as cluster:
            async with cluster.client("p1") as client, client.watch("k") as watch:
                await client.put("k", "before")
                assert (await client.get("k")).kvs[0].value == b"before"
                leader = await cluster.leader()
                await cluster.kill(leader)
                await client.put("k", "after")
                assert [(await watch.__anext__()).kv.value for _ in range(2)] == [b"before", b"after"]
                await cluster.restart(leader)
            ended = await run_python(
                "clientctl", "--endpoints", cluster.address(leader), f"--timeout={BOUND_S}s", "get", "k"
            )
            assert (ended.status, ended.stdout, ended.stderr) == (0, "k\nafter\n", "")
            processes = cluster.record.processes
            assert len(processes) == 4
            assert await cluster.stop() == 0
    for entry in processes:
        with pytest.raises(ProcessLookupError):
            os.kill(entry.pid, 0)
