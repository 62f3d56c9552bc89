"""The manual's FastAPI service, in two processes, through a killed worker, a killed leader and an outage."""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
import trio

from tests.repository.manual.programs import PROGRAMS, SERVICE
from tests.support.http import get
from tests.support.processes.cluster import running_cluster
from tests.support.waiting import BOUND_S, until

OUTAGE_S = 20
REPLACED_WITHIN_S, RECOVERED_WITHIN_S = 10, 5
"""The manual promises these times, so they are measured on the real clock."""


class Worker:
    """A process of the service. Its socket stays open while it is down."""

    def __init__(self, directory, endpoints, stack):
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._directory, self._endpoints = directory, endpoints
        self.start()
        stack.callback(self.kill)

    def start(self):
        descriptor = self._listener.fileno()
        self.process = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "service:app", "--no-access-log", "--fd", str(descriptor)],
            cwd=self._directory,
            env=os.environ | {"CLIENTCTL_ENDPOINTS": ",".join(self._endpoints)},
            pass_fds=[descriptor],
        )

    def kill(self):
        self.process.kill()
        self.process.wait()

    async def ask(self, target, method="GET"):
        with trio.fail_after(BOUND_S):
            answer = await get(f"127.0.0.1:{self._listener.getsockname()[1]}", target, method=method)
        assert answer.status == 200, answer
        return json.loads(answer.text)


class Service:
    def __init__(self, client, workers):
        self.client, self.workers = client, workers
        self.accepted = {}

    async def submit(self, count):
        for _ in range(count):
            text = f"job{len(self.accepted)}"
            worker = self.workers[len(self.accepted) % len(self.workers)]
            self.accepted[await worker.ask(f"/jobs?text={text}", "POST")] = text

    async def set_delay(self, seconds):
        async def is_known():
            shown = [await worker.ask("/config") for worker in self.workers]
            return shown == [{"service/config/delay": str(seconds)}] * len(self.workers)

        await self.client.put("service/config/delay", str(seconds))
        await until(is_known)

    async def until_count(self, prefix, count):
        async def is_reached():
            return (await self.client.get(f"service/{prefix}/", prefix=True)).count == count

        await until(is_reached)

    async def next_leader(self):
        """Return the worker that writes the next report."""
        with trio.fail_after(BOUND_S):
            async with self.client.watch("service/report") as reports:
                pid = int((await anext(reports)).kv.value)
        return next(worker for worker in self.workers if worker.process.pid == pid)


@pytest.mark.processes
async def test_the_service_loses_no_job_and_soon_has_a_leader_again(tmp_path, record_property):
    (tmp_path / "service.py").write_text(PROGRAMS[SERVICE])
    async with running_cluster(tmp_path / "cluster", nodes=3, proxies=0) as cluster:
        endpoints = [cluster.address(name) for name in cluster.names]
        survivor = (await cluster.followers())[0]
        async with cluster.client(survivor) as client:
            with ExitStack() as stack:
                service = Service(client, [Worker(tmp_path, endpoints, stack) for _ in range(2)])

                # Both processes are killed in the middle of a job.
                await service.set_delay(10 * BOUND_S)
                await service.submit(4)
                await service.until_count("queue/claims", 2)
                await service.set_delay(0.5)
                leader = await service.next_leader()
                (other,) = set(service.workers) - {leader}
                other.kill()
                other.start()
                await service.until_count("leader", 2)
                await service.submit(4)
                leader.kill()
                killed_at = trio.current_time()
                while await service.next_leader() is leader:
                    pass
                replaced_s = trio.current_time() - killed_at
                leader.start()

                # The cluster loses its own leader and its quorum while jobs are running.
                await service.submit(20)
                lost = [name for name in cluster.names if name != survivor]
                await cluster.kill(*lost)
                await trio.sleep(OUTAGE_S)
                assert [await worker.ask("/config") for worker in service.workers] != [{}] * 2
                await cluster.restart(lost[0], wait=False)
                await client.get("the quorum is back")
                returned_at = trio.current_time()
                await service.next_leader()
                recovered_s = trio.current_time() - returned_at

                await service.set_delay(0)
                await service.until_count("queue/jobs", 0)
                results = (await client.get("service/results/", prefix=True)).kvs
                assert [result.version for result in results] == [1] * len(service.accepted)
                for job_id, text in service.accepted.items():
                    assert await other.ask(f"/jobs/{job_id}") == text.upper()
                for worker in service.workers:
                    worker.process.terminate()
                await service.until_count("leader", 0)
    record_property("seconds without a leader", {"after a kill": replaced_s, "after the outage": recovered_s})
    assert replaced_s < REPLACED_WITHIN_S
    assert recovered_s < RECOVERED_WITHIN_S
