"""The client for asyncio, against a server in this process."""

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest

import clientctl
from clientctl.aio import Client
from clientctl.errors import ClientClosed, InvalidRequest, LeaseLost
from raftd.testing import Cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 60))


def test_keys_and_events(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client, client.watch("a", prefix=True) as events:
            await asyncio.gather(*(client.put(f"a{number}", "v") for number in range(50)))
            assert {(await anext(events)).kv.key for _ in range(50)} == {b"a%d" % each for each in range(50)}
            assert [page.count async for page in client.get_pages("a", prefix=True)] == [50]
            with pytest.raises(InvalidRequest):
                await client.put("")

    run(main())


def test_no_event_is_lost_with_a_cancelled_wait(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client, client.watch("k") as events:
            seen: list[bytes] = []
            for number in range(100):
                reader = asyncio.ensure_future(anext(events))
                await client.put("k", str(number))
                reader.cancel()
                try:
                    seen.append((await reader).kv.value)
                except asyncio.CancelledError:
                    continue
            while len(seen) < 100:
                seen.append((await anext(events)).kv.value)
            assert seen == [b"%d" % number for number in range(100)]

    run(main())


def test_an_iteration_ends_when_its_watch_is_closed(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client, client.watch("k") as events:
            await client.put("k", "v")
            async for _ in events:
                events.close()

    run(main())


def test_a_lost_lock_cancels_its_block(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client:

            async def hold() -> None:
                async with client.lock("name", ttl=2) as lock:
                    await client.lease_revoke(lock.lease.id)
                    await asyncio.Event().wait()

            with pytest.raises(LeaseLost):
                await hold()
            task = asyncio.current_task()
            assert task is not None
            assert task.cancelling() == 0
            async with client.lock("name"):
                await client.put("k", "v")

    run(main())


def test_closing_the_client_cancels_the_block_of_its_lock(cluster: Cluster) -> None:
    async def hold(client: Client, is_held: asyncio.Event) -> None:
        async with client.lock("never released", ttl=3600):  # the other tests share the cluster
            is_held.set()
            await asyncio.Event().wait()

    async def main() -> None:
        client, is_held = Client([cluster.endpoint]), asyncio.Event()
        holder = asyncio.create_task(hold(client, is_held))
        await is_held.wait()
        await client.close()
        with pytest.raises(ClientClosed):
            await holder

    run(main())


async def until_cancelled_by_a_loss(client: Client, lock) -> None:
    """Return when the task has been cancelled, as a block that catches the cancellation does."""
    with suppress(asyncio.CancelledError):
        await client.lease_revoke(lock.lease.id)
        await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.parametrize("raised", [ZeroDivisionError, asyncio.CancelledError])
def test_a_lost_lock_hides_no_error_and_no_other_cancellation(cluster: Cluster, raised) -> None:
    async def hold(client: Client) -> None:
        async with client.lock("name", ttl=2) as lock:
            await until_cancelled_by_a_loss(client, lock)
            if raised is not asyncio.CancelledError:
                raise raised
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    async def main() -> None:
        async with Client([cluster.endpoint]) as client:
            with pytest.raises(raised):
                await asyncio.create_task(hold(client))

    run(main())


@pytest.mark.slow
def test_a_block_ends_with_its_lease_even_if_the_clients_thread_is_stuck(cluster: Cluster) -> None:
    may_continue = threading.Event()

    async def hold(client: Client) -> None:
        async with client.lock("name", ttl=2) as lock:
            lease = lock.lease.on_trio
            first_deadline = lease._deadline
            while lease._deadline == first_deadline:
                await client.get("k")
            client.thread.call_soon(may_continue.wait)
            try:
                await asyncio.Event().wait()
            finally:
                may_continue.set()

    async def main() -> None:
        async with Client([cluster.endpoint]) as client:
            with pytest.raises(LeaseLost):
                await hold(client)

    run(main())


def test_a_cancelled_task_leaves_the_queue_of_a_lock(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client, Client([cluster.endpoint]) as other:

            async def hold() -> None:
                async with other.lock("name"):
                    raise AssertionError

            async with client.lock("name"):
                waiting = asyncio.create_task(hold())
                while (await client.get("name/", prefix=True)).count < 2:
                    pass
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
                while (await client.get("name/", prefix=True)).count > 1:
                    pass

    run(main())


def test_an_election(cluster: Cluster) -> None:
    async def main() -> None:
        async with Client([cluster.endpoint]) as client:
            election = client.election("leader")
            async with election.campaign("me") as leadership:
                await leadership.proclaim("still me")
                assert (await anext(election.observe())).value == b"still me"
            assert await election.leader() is None

    run(main())


def test_a_client_needs_no_block_and_can_be_closed() -> None:
    async def main(endpoint: str) -> None:
        client, unused = Client(endpoint), Client(endpoint)
        await client.put("k", "v")
        for closed in (client, client, unused):
            await closed.close()
            with pytest.raises(ClientClosed):
                await closed.get("k")
        async with client:
            assert await client.get_value("k") == b"v"

    with Cluster() as cluster:
        asyncio.run(main(cluster.endpoint))


def test_the_trio_client_under_asyncio_points_to_the_asyncio_client() -> None:
    with pytest.raises(RuntimeError, match=r"from clientctl\.aio import Client"):
        asyncio.run(clientctl.Client().__aenter__())


@pytest.mark.parametrize("kind", [clientctl.Client, clientctl.aio.Client])
def test_a_plain_with_statement_points_to_the_blocking_client(kind) -> None:
    with pytest.raises(TypeError, match=r"from clientctl\.sync import Client"), kind():
        pass
