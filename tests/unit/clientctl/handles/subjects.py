"""Each handle of the library, and how a test makes it, uses it and sees it at the server."""

import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from clientctl import aio, client, etcd3, sync
from clientctl.recipes import skipped_time
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.three_clients import done

TTL_S = 600
KEY = "handle/key"
CLIENTS = {"trio": client.Client, "asyncio": aio.Client, "blocking": sync.Client}


def new_client(kind, cluster, timeout=BOUND_S):
    if kind == "etcd3":
        return etcd3.client(cluster.host, cluster.port, timeout=timeout)
    return CLIENTS[kind](cluster.endpoints, timeout=timeout)


async def enter(handle):
    """Enter a handle as `ExitStack` does."""
    return await handle.__aenter__() if hasattr(handle, "__aenter__") else handle.__enter__()


async def leave(handle):
    await done((handle.__aexit__ if hasattr(handle, "__aexit__") else handle.__exit__)(None, None, None))


async def following(iterator):
    """Raises EOFError at the end, because a coroutine cannot raise StopIteration."""
    item = await anext(iterator, None) if hasattr(iterator, "__anext__") else next(iterator, None)
    if item is None:
        raise EOFError
    return item


def watches(cluster, other):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{cluster.url}/metrics", timeout=BOUND_S) as reply:
        lines = reply.read().decode().splitlines()
    return int(
        float(next(it for it in lines if it.startswith("etcd_debugging_mvcc_watcher_total")).split()[1])
    )


def keys(prefix):
    return lambda cluster, other: other.get(prefix, prefix=True).count


def leases(cluster, other):
    return len(other.leases().leases)


def put(other):
    other.put(KEY, "value")


def put_two_pages(other):
    for number in range(2):
        other.put(f"{KEY}/{number}", "value")


def put_job(other):
    other.queue("handle").put("job")


@dataclass(frozen=True)
class Subject:
    """`make` takes a client, and `use` waits until the handle has got something. `feed` gives it something to
    get. `count` says how many such handles the server has. `methods` are those that return it."""

    methods: tuple[str, ...]
    make: Callable
    use: Callable = enter
    feed: Callable = lambda other: None
    count: Callable | None = None
    kinds: tuple[str, ...] = tuple(CLIENTS)
    steps: int = 1
    """How often it must be used to be at the server."""
    blocked: Callable | None = None
    """Takes a scene. Returns a wait that does not end by itself, a function that stops it, and one that tells
    whether it is waiting."""


def blocked_reader(scene):
    handle = scene.subject.make(scene.client)
    return partial(following, handle), handle.close, lambda: scene.count() == 1


def blocked_etcd3_watch(scene):
    events, cancel = scene.client.watch(KEY)
    return partial(following, events), cancel, lambda: scene.count() == 1


def blocked_schedule(scene):
    ticks = scene.client.every("handle", seconds=1e9)
    return partial(following, ticks), ticks.close, lambda: bool(skipped_time._sleepers)


def behind_rivals(scene):
    """Fill the queue. Return a function that tells whether anybody else is in it."""
    for number in range(2):
        scene.other.put(f"handle/{(lease := scene.other.lease_grant(TTL_S).ID):x}", str(number), lease=lease)
    return lambda: scene.count() == 3


def blocked_lock(scene):
    handle = scene.make()
    return partial(acquire, handle), handle.cancel, behind_rivals(scene)


def blocked_leader(scene):
    async def lead():
        await done(election.lead(print))

    election = scene.client.election("handle", ttl=TTL_S)
    return lead, election.cancel, behind_rivals(scene)


async def acquire(handle):
    assert await done(handle.acquire())


async def read(handle):
    await done(handle.get(KEY))


async def use_cache(cache):
    if not isinstance(cache, sync.Cache):  # that one is open from its creation
        await enter(cache)


def from_the_start(client):
    return client.watch(KEY, start_revision=1)


def etcd3_events(client):
    events, _ = client.watch(KEY, start_revision=1)
    return events


async def refresh(lease):
    lease.refresh()


ETCD3 = ("etcd3",)
SUBJECTS = {
    "client": Subject(("Client.from_config",), lambda client: client, read, kinds=(*CLIENTS, "etcd3")),
    "watch": Subject(
        ("Client.watch", "Client.watch_request"),
        from_the_start,
        following,
        put,
        watches,
        blocked=blocked_reader,
    ),
    "observer": Subject(
        ("Election.observe",),
        lambda client: client.election("handle").observe(),
        following,
        put,
        watches,
        steps=2,
        blocked=blocked_reader,
    ),
    "cache": Subject(("Client.cache",), lambda client: client.cache("handle/"), use_cache, count=watches),
    "schedule": Subject(
        ("Client.every",),
        lambda client: client.every("handle", seconds=0.001),
        following,
        blocked=blocked_schedule,
    ),
    "pages": Subject(
        ("Client.get_pages", "Client.execute_range_pages"),
        lambda client: client.get_pages(KEY, prefix=True),
        following,
        put_two_pages,
    ),
    "lease": Subject(("Client.lease", "Client.keep_lease"), lambda client: client.lease(TTL_S), count=leases),
    "lock": Subject(
        ("Client.lock",),
        lambda client: client.lock("handle", ttl=TTL_S),
        acquire,
        count=keys("handle/"),
        blocked=blocked_lock,
    ),
    "semaphore": Subject(
        ("Client.semaphore",),
        lambda client: client.semaphore("handle", 2, ttl=TTL_S),
        acquire,
        count=keys("handle/"),
        blocked=blocked_lock,
    ),
    "permit": Subject(
        ("Semaphore.new_permit",),
        lambda client: client.semaphore("handle", 2, ttl=TTL_S).new_permit(),
        acquire,
        count=keys("handle/"),
        blocked=blocked_lock,
    ),
    "leadership": Subject(
        ("Client.election", "Election.campaign"),
        lambda client: client.election("handle", ttl=TTL_S).campaign("me"),
        count=keys("handle/"),
        blocked=blocked_leader,
    ),
    "registration": Subject(
        ("Client.register",), lambda client: client.register(KEY, ttl=TTL_S), count=keys(KEY)
    ),
    "job": Subject(
        ("Client.queue", "Queue.take"),
        lambda client: client.queue("handle", ttl=TTL_S, retry_delay=0).take(),
        feed=put_job,
        count=keys("handle/claims/"),
    ),
    "etcd3 watch": Subject(
        ("etcd3.Watch",), etcd3_events, following, put, watches, ETCD3, blocked=blocked_etcd3_watch
    ),
    "etcd3 lock": Subject(
        ("etcd3.Lock",),
        lambda client: client.lock("handle", TTL_S),
        acquire,
        count=keys("/locks/"),
        kinds=ETCD3,
    ),
    "etcd3 lease": Subject(
        ("etcd3.Lease",), lambda client: client.lease(TTL_S), refresh, count=leases, kinds=ETCD3
    ),
}
