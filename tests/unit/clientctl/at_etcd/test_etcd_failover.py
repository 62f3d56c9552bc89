"""Updates and a queue at three real etcds, whose leader is killed under load."""

import subprocess
from contextlib import ExitStack, suppress

import pytest
import trio

from clientctl import Client
from clientctl.errors import KeyValueError, NotDone, OutcomeUnknown
from clientctl.requests import put_request
from tests.support.processes.real_etcd import NEEDS_ETCD, free_ports, until_it_serves
from tests.support.waiting import BOUND_S, until

pytestmark = NEEDS_ETCD

JOBS = 100


@pytest.fixture
def etcds(tmp_path):
    """The process of each endpoint."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    members = {f"n{number}": addresses[number::3] for number in range(3)}
    initial = ",".join(f"{name}=http://{peer}" for name, (_, peer) in members.items())
    with ExitStack() as stack:
        processes = {}
        for name, (client, peer) in members.items():
            flags = [f"--name={name}", f"--data-dir={tmp_path / name}", f"--initial-cluster={initial}"]
            flags += [f"--{kind}-client-urls=http://{client}" for kind in ("listen", "advertise")]
            flags += [f"--{kind}-peer-urls=http://{peer}" for kind in ("listen", "initial-advertise")]
            processes[client] = stack.enter_context(
                subprocess.Popen(["etcd", *flags], stderr=subprocess.DEVNULL)
            )
            stack.callback(processes[client].kill)
        yield processes


async def test_nothing_is_lost_or_done_twice(etcds):
    applied, unknown = [], []

    async def update(client, number):
        try:
            await client.update("list", lambda old: (old or b"") + b"%d " % number)
            applied.append(number)
        except OutcomeUnknown:
            unknown.append(number)
        except NotDone:
            pass

    async def work(client):
        queue = client.queue("jobs")
        while True:
            with suppress(KeyValueError):
                async with queue.take() as job:
                    await update(client, next(numbers))
                    job.on_success(put_request(b"results/" + job.value))

    async def is_drained():
        return not (await client.get("jobs/jobs/", prefix=True)).count

    numbers = iter(range(100 * JOBS))
    for endpoint in etcds:
        await until_it_serves(endpoint)
    async with Client(list(etcds), timeout=BOUND_S) as client:
        statuses = {endpoint: await client.status(endpoint) for endpoint in etcds}
        leader = next(name for name, status in statuses.items() if status.leader == status.header.member_id)
        for number in range(JOBS):
            await client.queue("jobs").put(str(number))
        async with Client(sorted(etcds, key=leader.__ne__)) as workers, trio.open_nursery() as tasks:
            for _ in range(5):
                tasks.start_soon(work, workers)
            await until(lambda: len(applied) >= JOBS // 4)
            etcds[leader].kill()
            await until(is_drained)
            stored = [int(number) for number in (await client.get_value("list")).split()]
            results = (await client.get("results/", prefix=True)).kvs
            tasks.cancel_scope.cancel()
    assert [result.version for result in results] == [1] * JOBS
    assert len(stored) == len(set(stored))
    assert set(applied) <= set(stored) <= {*applied, *unknown}
