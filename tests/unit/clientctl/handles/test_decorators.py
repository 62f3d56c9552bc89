"""A decorator or `lead` covers the whole run of its function, however that is wrapped, or refuses it."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from functools import partial, wraps

import pytest

from raftd.testing import Cluster
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.three_clients import done, each_async_client, each_client


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def blocking(cluster):
    return cluster.client(timeout=BOUND_S)


def passing_on(function):
    """Like most decorators, this one hides the kind of its function."""

    @wraps(function)
    def call(*arguments):
        return function(*arguments)

    return call


async def coroutine(*_):
    raise AssertionError("it has run")


def generator(*_):
    raise AssertionError("it has run")
    yield


async def async_generator(*_):
    raise AssertionError("it has run")
    yield


class AsyncCallable:
    __call__ = coroutine


HIDDEN = {
    "coroutine": passing_on(coroutine),
    "generator": passing_on(generator),
    "coroutine behind a lambda": lambda: coroutine(),
    "generator behind a lambda": lambda: generator(),
    "async generator": passing_on(async_generator),
    "context manager": contextmanager(generator),
    "async context manager": asynccontextmanager(async_generator),
}


@pytest.mark.parametrize("function", [partial(coroutine), AsyncCallable()], ids=["partial", "object"])
def test_other_async_callables_are_refused_at_once(blocking, function):
    with pytest.raises(TypeError, match=r"clientctl\.aio"):
        blocking.lock("name")(function)


@pytest.mark.parametrize("name", HIDDEN)
def test_a_hidden_body_is_refused_at_the_call(blocking, name):
    lock = blocking.lock("name")
    with pytest.raises(TypeError, match="only after the release"):
        lock(HIDDEN[name])()
    assert not lock.locked()


def test_a_wrapper_that_runs_its_body_is_guarded(blocking):
    lock = blocking.lock("name")

    async def is_locked():
        return lock.locked()

    assert lock(wraps(is_locked)(lambda: asyncio.run(is_locked())))()
    assert list(lock(lambda: iter(number for number in range(2)))()) == [0, 1]


def test_a_plain_function_may_return_an_iterator_over_its_results(blocking):
    def each(rows):
        yield from rows

    def read(*_):
        return each([1, 2])

    assert list(blocking.lock("name")(read)()) == list(blocking.lead("election", read)) == [1, 2]


def test_a_generator_holds_from_its_first_step_until_it_is_closed(blocking):
    lock = blocking.lock("name")

    @lock
    def echo():
        yield (yield "first")

    running = echo()
    assert not lock.locked()
    assert (next(running), running.send("second"), lock.locked()) == ("first", "second", True)
    running.close()
    assert not lock.locked()


def test_each_call_of_a_decorated_function_has_its_own_block(blocking):
    @blocking.lease(600)
    def count_leases(depth):
        return count_leases(depth - 1) if depth else len(blocking.leases().leases)

    assert count_leases(2) == 3


@each_async_client
async def test_a_hidden_coroutine_is_awaited_under_an_async_lock(client, cluster):
    lock = client.lock("name")

    async def is_locked():
        return lock.locked()

    assert await lock(passing_on(is_locked))()


@pytest.mark.parametrize("function", [generator, async_generator, HIDDEN["generator"]])
@each_client
async def test_lead_refuses_a_body_that_would_run_after_its_term(client, cluster, function):
    with pytest.raises(TypeError):
        await done(client.lead("election", function))
    assert await done(client.election("election").leader()) is None


@pytest.mark.parametrize("function", [coroutine, AsyncCallable(), lambda leadership: coroutine()])
def test_the_blocking_lead_refuses_a_coroutine(blocking, function):
    with pytest.raises(TypeError):
        blocking.lead("election", function)
