"""Puts a handle into a situation, and describes in a few words what has happened."""

import asyncio
import gc
import logging
import threading
import warnings
import weakref
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import pytest
import trio

from clientctl import sync
from clientctl.errors import ClientClosed, KeyValueError, LeaseLost, WaitCancelled
from clientctl.etcd3.exceptions import Etcd3Exception
from clientctl.handles import failures, program_code
from clientctl.recipes import held_keys
from raftd.testing import Cluster
from tests.support.waiting import BOUND_S, block_until
from tests.unit.clientctl.handles.subjects import KEY, TTL_S, Subject, enter, following, leave, new_client
from tests.unit.clientctl.three_clients import block, done, together

CLOSED = (ClientClosed, trio.ClosedResourceError)
SHORT_TIMEOUT_S = 0.2


@dataclass
class Scene:
    """`client` is open, and `other` is a blocking client that looks on."""

    subject: Subject
    kind: str
    cluster: Cluster
    other: sync.Client
    client: object
    monkeypatch: pytest.MonkeyPatch
    caplog: pytest.LogCaptureFixture

    def make(self):
        self.subject.feed(self.other)
        return self.subject.make(self.client)

    async def use(self, handle):
        await self.subject.use(handle)
        for _ in range(1, self.subject.steps):
            self.subject.feed(self.other)
            await self.subject.use(handle)

    def count(self):
        return self.subject.count(self.cluster, self.other)

    async def until(self, condition):
        if self.kind == "trio":  # its client runs in this thread
            await trio.to_thread.run_sync(block_until, condition)
        else:
            block_until(condition)

    async def until_count(self, count):
        if self.subject.count:
            await self.until(lambda: self.count() == count)

    @property
    def holds(self):
        return self.subject.count is not None and self.subject.count.__name__ != "watches"


def is_block(handle):
    return hasattr(handle, "__enter__") or hasattr(handle, "__aenter__")


def is_iterator(handle):
    return hasattr(handle, "__next__") or hasattr(handle, "__anext__")


async def close(handle):
    await done((handle.aclose if hasattr(handle, "aclose") else handle.close)())


def is_collected(reference):
    if reference() is not None:
        gc.collect()
    return reference() is None


async def dropped(scene):
    """The handle is in use, and then nothing refers to it, nor to a client that needs no block."""
    client = scene.client if scene.kind == "trio" else new_client(scene.kind, scene.cluster)
    scene.subject.feed(scene.other)
    handle = scene.subject.make(client)
    await scene.use(handle)
    await scene.until_count(1)
    keeps_client = not (scene.holds or handle is client)  # or its end would end the handle
    handle_left, client_left = weakref.ref(handle), weakref.ref(getattr(client, "_client", client))
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        del handle
        if not keeps_client:
            del client
        await scene.until(lambda: is_collected(handle_left))
        if scene.holds:
            gc.collect()
            is_renewed = client_left() is not None
            result = "stays held" if is_renewed else "expires"
            assert scene.count() == 1
        else:
            await scene.until_count(0)
            result = "ends"
    if scene.kind != "trio" and client_left() is not None:
        await done(client_left().close())
    # The end of a client of etcd3 has its own cell.
    texts = [str(it.message) for it in warned if it.category is ResourceWarning]
    return result + ", warns" * any(not (scene.holds and "unclosed" in text) for text in texts)


async def cancel(scene, wait):
    """Begin a wait, and cancel it. A blocking one gets Ctrl-C once the client's thread has its task."""
    if scene.kind == "trio":
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        return
    if scene.kind == "asyncio":
        task = asyncio.ensure_future(wait())
        await asyncio.sleep(0)
        assert task.cancel()
        await asyncio.wait([task])
        return
    thread = getattr(scene.client, "_client", scene.client).thread
    spawn = thread._spawn

    def interrupted(*arguments):
        del thread._spawn
        spawn(*arguments)
        raise KeyboardInterrupt

    thread._spawn = interrupted
    with pytest.raises(KeyboardInterrupt):
        await wait()


async def cancelled(scene):
    """The first wait is cancelled, and the program tries again."""
    handle = scene.make()
    if isinstance(handle, sync.Cache):  # it has waited when it was made
        handle.close()
        await cancel(scene, lambda: done_later(scene.make))
        handle = scene.make()
    else:
        await cancel(scene, lambda: scene.subject.use(handle))
    try:
        await scene.use(handle)
    except EOFError:
        return "ends"
    await scene.until_count(1)
    await end_use(scene, handle)
    return "works"


async def done_later(function):
    return await done(function())


async def end_use(scene, handle):
    if hasattr(handle, "release"):
        await done(handle.release())
    elif is_block(handle) and not is_iterator(handle) and handle is not scene.client:
        await leave(handle)


def first_block(scene, handle):
    return nullcontext() if handle is scene.client else block(handle)  # the test has entered its client


async def shared(scene):
    """Two tasks or threads use one handle. The second one begins while the first is in its block."""
    handle = scene.make()
    scene.subject.feed(scene.other)
    if is_iterator(handle):
        return await _shared_iterator(scene, handle)
    if not is_block(handle):
        await together(scene.client, *[lambda: scene.subject.use(handle)] * 2)
        return "works"
    results = []

    async def second():
        results.append(await _second_block(scene, handle))

    async with first_block(scene, handle):
        await together(scene.client, second)
        return results[0] + await _state_after_second_block(scene, handle)


async def _shared_iterator(scene, handle):
    items = []

    async def take():
        with suppress(EOFError):
            items.append(await following(handle))

    if scene.subject.steps > 1:  # it starts at the present, so its items must come later
        await scene.use(handle)
        for _ in range(2):
            scene.subject.feed(scene.other)
    await together(scene.client, take, take)
    assert items
    return "each item once" if len({repr(item) for item in items}) == len(items) else "duplicates"


async def _second_block(scene, handle):
    if hasattr(handle, "acquire"):
        options = {"timeout": 0} if scene.kind == "etcd3" else {"blocking": False}
        if not await done(handle.acquire(**options)):
            return "waits"
        await done(handle.release())
        return "works"
    try:
        async with block(handle):
            return "works"
    except RuntimeError as error:
        if "entered" not in str(error):
            raise
        return "refused"


async def _state_after_second_block(scene, handle):
    """The first block must still have what it has entered."""
    try:
        if handle is scene.client:
            await scene.subject.use(handle)
        elif scene.holds:
            assert scene.count() == 1
        elif is_iterator(handle):
            await following(handle)
        else:
            cache = getattr(handle, "_cache", handle)
            await done(cache.wait(scene.other.put(KEY, "new").header.revision))
    except (*CLOSED, EOFError):
        return ", closes it"
    return ""


async def entered_twice(scene):
    """One task or thread nests two blocks."""
    handle = scene.make()
    if not is_block(handle):
        return "no block"
    async with first_block(scene, handle):
        result = await _second_block(scene, handle)
        result += await _state_after_second_block(scene, handle)
    if handle is not scene.client:
        await scene.until_count(0)
    return result


async def closed(scene):
    """The handle's block has ended, or it was closed. Then it is entered again, or else used."""
    handle = scene.make()
    if handle is scene.client:
        handle = new_client(scene.kind, scene.cluster)
    if is_block(handle):
        async with block(handle):
            pass
    elif hasattr(handle, "close") or hasattr(handle, "aclose"):
        await close(handle)
    else:
        return "no close"
    scene.subject.feed(scene.other)
    try:
        if is_block(handle):
            await enter(handle)
    except (*CLOSED, RuntimeError):
        return "refused"
    if not is_block(handle):
        return await _loop(handle)
    if is_iterator(handle):
        await scene.use(handle)
    await scene.until_count(1)
    await leave(handle)
    return "works"


async def _loop(iterator):
    if hasattr(iterator, "__anext__"):
        async for _ in iterator:
            return "works"
    else:
        for _ in iterator:
            return "works"
    return "ends"


async def client_closed(scene):
    """The handle is first used after its client's block."""
    async with block(new_client(scene.kind, scene.cluster)) as client:
        scene.subject.feed(scene.other)
        handle = scene.subject.make(client)
    try:
        if is_iterator(handle):
            return await _loop(handle)
        await (enter if isinstance(handle, sync.Cache) else scene.subject.use)(handle)
    except CLOSED:
        return "refused"
    return "works"


async def decorator(scene):
    """It decorates each kind of function. Return the kinds whose whole body it covers."""
    seen = []

    def look():
        seen.append(scene.count())

    def function():
        look()

    def generator():
        yield look()
        look()

    async def coroutine():
        await (trio.sleep if scene.kind == "trio" else asyncio.sleep)(0)
        if not scene.holds:
            await scene.until_count(1)
        look()

    async def async_generator():
        yield look()

    covered = []
    for body in (function, generator, coroutine, async_generator):
        handle = scene.make()
        try:
            guarded = handle(body)
        except TypeError:
            continue
        seen.clear()
        result = await done(guarded())
        list(result or ())
        assert seen
        assert set(seen) == {1} or not scene.holds, body.__name__
        await scene.until_count(0)
        covered.append(body.__name__)
    return ", ".join(covered) or "TypeError"


async def keeps_failing(scene, on_opened=lambda client: None):
    """The server goes away while the program waits, and returns."""
    scene.monkeypatch.setattr(failures, "FAILURE_LOGGED_S", SHORT_TIMEOUT_S / 2)
    member, errors, has_ended = scene.cluster.members[0], [], threading.Event()
    options = {} if scene.kind == "etcd3" else {"timeout": SHORT_TIMEOUT_S}

    def logged():
        return [it.getMessage().partition(":")[0] for it in scene.caplog.records if it.name == "clientctl"]

    async def wait():
        try:
            target = handle if early else await done(scene.subject.make(client))
            if not scene.subject.count or scene.holds:
                await scene.subject.use(target)
            else:  # it is running already, and fails in the background
                await scene.until(lambda: len(logged()) > 1)
            if not early:
                await end_use(scene, target)
        except (KeyValueError, Etcd3Exception) as error:
            errors.append(error)
        finally:
            has_ended.set()

    def restart():
        block_until(lambda: logged() or has_ended.is_set())
        member.start()

    async with block(new_client(scene.kind, scene.cluster, **options)) as client:
        await _until_served(client)
        on_opened(client)
        scene.subject.feed(scene.other)
        if early := bool(scene.subject.count) and not scene.holds:
            handle = scene.subject.make(client)
            await scene.use(handle)
            await scene.until_count(1)
        scene.caplog.clear()
        member.kill()
        restarter = threading.Thread(target=restart)
        restarter.start()
        await wait()
        await scene.until(lambda: not restarter.is_alive())
        if early:
            await end_use(scene, handle)
        await _until_served(client)
    program_code.flush(BOUND_S)
    if errors:
        return "raises"
    # On a slow machine, calls may outlast their short timeout later too.
    return (
        "logs"
        if logged()[:2] == ["waiting for the cluster", "the cluster is available again"]
        else str(logged())
    )


async def _until_served(client):
    while True:
        with suppress(KeyValueError):
            return await done(client.get(KEY))


class _HostileHandler(logging.Handler):
    """It waits for the client's thread, as a call of the client does, and then raises."""

    thread = None
    has_hung = False

    def emit(self, record):
        if self.thread is not None and not self.thread.over.is_set:
            has_run = threading.Event()
            self.thread.call_soon(has_run.set)
            self.thread.over.when_set(has_run.set)
            self.has_hung |= self.thread.is_current or not has_run.wait(BOUND_S)
        raise ConnectionRefusedError("the collector of logs is down")


async def hostile_log_handler(scene):
    """As in `keeps_failing`, with a log handler that needs the client, and fails."""

    def on_opened(client):
        handler.thread = getattr(getattr(client, "_client", client), "thread", None)

    handler, root = _HostileHandler(), logging.getLogger()
    handler.addFilter(logging.Filter("clientctl"))
    root.addHandler(handler)  # after the handler of `caplog`
    try:
        result = await keeps_failing(scene, on_opened)
    finally:
        root.removeHandler(handler)
    return "hangs" if handler.has_hung else result


async def key_deleted(scene):
    """Somebody deletes the key by which the handle holds something, long before its lease is renewed."""
    scene.monkeypatch.setattr(held_keys, "KEY_CHECKS_PER_TTL", TTL_S * 20)
    handle, result = scene.make(), "unnoticed"

    async def hold():
        nonlocal result
        async with block(handle) as held:
            scene.other.delete("handle/claims/" if hasattr(held, "attempts") else "handle/", prefix=True)
            if scene.kind == "blocking":
                block_until(lambda: held.lost)
                result = "lost"
                return
            try:
                await (trio.Event() if scene.kind == "trio" else asyncio.Event()).wait()
            finally:
                result = "lost, cancelled" if held.lost else "cancelled"

    with pytest.raises(LeaseLost, match="was deleted"):
        await hold()
    return result


async def closed_while_waiting(scene):
    """Another task or thread closes or cancels what a program waits for. The client stays open."""
    wait, stop, has_begun = scene.subject.blocked(scene)
    results = []

    async def waiter():
        try:
            await wait()
        except EOFError:
            results.append("ends")
        except (WaitCancelled, *CLOSED) as error:
            results.append(type(error).__name__)

    async def stopper():
        await (trio.to_thread.run_sync if scene.kind == "trio" else asyncio.to_thread)(block_until, has_begun)
        stop()

    await together(scene.client, waiter, stopper)
    await scene.until(lambda: not has_begun())
    await done(scene.client.get(KEY))
    return results[0]


SITUATIONS = (
    *(dropped, cancelled, shared, entered_twice, closed, client_closed, decorator, keeps_failing),
    *(hostile_log_handler, key_deleted, closed_while_waiting),
)
