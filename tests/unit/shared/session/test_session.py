"""Tests of `Session` on a pipeline whose server is the model, under Trio's autojump clock."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd.kv.limits import LIMITS
from raftd.shared import errors
from raftd.shared.pb.session_pb2 import Reply, Request
from raftd.shared.session.limits import SessionLimits
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from tests.support.session_messages import asked
from tests.support.streams import in_memory_pair
from tests.unit.clientctl.model import Cluster


@asynccontextmanager
async def running(
    answer: Callable[[Request], Reply] | None, limits: SessionLimits | None = None
) -> AsyncIterator[tuple[Session, trio.Nursery]]:
    pipeline = Pipeline(jitter=lambda: 1.0)
    ours, theirs = in_memory_pair()

    async def serve() -> None:
        while answer is not None:
            for request in await theirs.receive_all():
                await theirs.send(answer(request))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipeline.run)
        nursery.start_soon(pipeline.drive, ours)
        nursery.start_soon(serve)
        yield Session(pipeline, limits), nursery
        nursery.cancel_scope.cancel()


async def execute_all(session: Session, count: int, results: list[Result], deadline: float = 5.0) -> None:
    async def one(number: int) -> None:
        results.append(await session.execute(Kind.PUT, b"write %d" % number, deadline))

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(one, number)


async def test_registers_once_for_all(autojump_clock: MockClock) -> None:
    cluster, results = Cluster(), list[Result]()
    async with running(cluster.serve) as (session, _):
        await execute_all(session, 100, results)
        assert len(cluster.sessions) == 1
        assert session.id in cluster.sessions
    assert sorted(cluster.executed) == sorted(b"write %d" % n for n in range(100))
    assert {result.outcome for result in results} == {Outcome.DEFINITE}


async def test_an_expired_session_is_replaced_without_the_caller_noticing(autojump_clock: MockClock) -> None:
    """The command was sent once, to a server without the session. So it was not executed, and may have a new
    number.
    """
    cluster = Cluster()
    async with running(cluster.serve) as (session, _):
        await session.execute(Kind.PUT, b"a", 5.0)
        first = session.id
        cluster.sessions.clear()
        result = await session.execute(Kind.PUT, b"b", 5.0)
        assert result.outcome == Outcome.DEFINITE
        assert session.id != first
    assert cluster.executed == [b"a", b"b"]


@pytest.mark.parametrize(("idle_share", "sessions"), [(0.4, 1), (0.9, 4)])
async def test_no_write_is_sent_in_a_session_that_may_have_expired(autojump_clock, idle_share, sessions):
    """After a failover, nobody could tell whether it had run before the expiry."""
    cluster = Cluster()
    async with running(cluster.serve) as (session, _):
        for _ in range(4):
            await session.execute(Kind.PUT, b"a", trio.current_time() + 5)
            await trio.sleep(idle_share * LIMITS.session_idle_ms / 1000)
    assert (len(cluster.sessions), len(cluster.executed)) == (sessions, 4)


async def test_a_session_that_expires_again_and_again_gives_up(autojump_clock: MockClock) -> None:
    cluster = Cluster()

    def forgetful(request: Request) -> Reply:
        reply = cluster.serve(request)
        cluster.sessions.clear()
        return reply

    async with running(forgetful) as (session, _):
        result = await session.execute(Kind.PUT, b"a", 5.0)
        assert result.outcome == Outcome.NOT_DONE
    assert cluster.executed == []


async def test_failed_registration_means_not_done(autojump_clock: MockClock) -> None:
    """Even if the registration's own outcome is unknown, the write was never sent."""
    async with running(None) as (session, _):
        results: list[Result] = []
        await execute_all(session, 3, results, deadline=1.0)
        assert [result.outcome for result in results] == [Outcome.NOT_DONE] * 3
        assert {result.code for result in results} == {errors.UNAVAILABLE}


async def test_an_abandoned_registration_continues_for_the_next_caller(autojump_clock: MockClock) -> None:
    """Hazard 82: callers with short timeouts get a session in the end, and leave no unused ones behind."""
    cluster, registered = Cluster(), 0

    async with trio.open_nursery() as nursery:
        pipeline = Pipeline(jitter=lambda: 1.0)
        ours, theirs = in_memory_pair()

        async def serve_slowly() -> None:
            nonlocal registered
            while True:
                for request in await theirs.receive_all():
                    await trio.sleep(0.1)
                    registered += sum(
                        command.kind == Kind.REGISTER
                        for batch in asked(request).batches
                        for command in batch.commands
                    )
                    await theirs.send(cluster.serve(request))

        nursery.start_soon(pipeline.run)
        nursery.start_soon(pipeline.drive, ours)
        nursery.start_soon(serve_slowly)
        session = Session(pipeline)
        results = [await session.execute(Kind.PUT, b"a", trio.current_time() + 0.02) for _ in range(4)]
        assert {result.outcome for result in results} == {Outcome.NOT_DONE}
        with trio.move_on_after(0.001):
            await session.execute(Kind.PUT, b"cancelled", 5.0)
        result = await session.execute(Kind.PUT, b"b", 5.0)
        assert result.outcome == Outcome.DEFINITE
        nursery.cancel_scope.cancel()
    assert cluster.executed == [b"b"]
    assert registered == 1


@pytest.mark.parametrize(("deadline", "remaining_ms"), [(0.2, 1000), (2.0, 2000), (60.0, 5000)])
async def test_a_registration_waits_as_long_as_its_caller(
    autojump_clock: MockClock, deadline: float, remaining_ms: int
) -> None:
    """So the server says that it has no leader before the caller's deadline. Callers with short timeouts
    still share one registration.
    """
    timeouts_ms: list[int] = []

    def answer(request: Request) -> Reply:
        timeouts_ms.extend(
            command.remaining_ms for batch in asked(request).batches for command in batch.commands
        )
        return Reply()

    async with running(answer) as (session, _):
        await session.execute(Kind.PUT, b"a", deadline)
    assert timeouts_ms[0] == remaining_ms


async def test_a_patient_caller_outlasts_a_registration(autojump_clock: MockClock) -> None:
    """After an attempt without an answer the caller begins another one."""
    cluster = Cluster()

    def answer(request: Request) -> Reply:
        return Reply() if trio.current_time() < 6 else cluster.serve(request)

    async with running(answer) as (session, _):
        result = await session.execute(Kind.PUT, b"a", 12.0)
        assert result.outcome == Outcome.DEFINITE
    assert cluster.executed == [b"a"]


async def test_closing_waits_for_the_registration_to_end_it(autojump_clock: MockClock) -> None:
    cluster = Cluster()
    async with trio.open_nursery() as nursery:
        pipeline = Pipeline(jitter=lambda: 1.0)
        ours, theirs = in_memory_pair()
        nursery.start_soon(pipeline.run)
        nursery.start_soon(pipeline.drive, ours)
        session = Session(pipeline)
        await session.execute(Kind.PUT, b"a", 0.1)
        nursery.start_soon(session.close, 5.0)
        await wait_all_tasks_blocked()
        closed: list[int] = []

        async def serve() -> None:
            while True:
                for request in await theirs.receive_all():
                    for batch in asked(request).batches:
                        if batch.commands[0].kind == Kind.CLOSE:
                            closed.append(batch.session)
                    await theirs.send(cluster.serve(request))

        nursery.start_soon(serve)
        await trio.sleep(1)
        assert closed == list(cluster.sessions)
        nursery.cancel_scope.cancel()
    assert session.id == 0


async def test_a_closed_pipeline_is_reported_to_every_caller(autojump_clock: MockClock) -> None:
    """Then the callers use unary calls instead."""
    async with trio.open_nursery() as nursery:
        pipeline = Pipeline(jitter=lambda: 1.0)
        nursery.start_soon(pipeline.run)
        session, results = Session(pipeline), list[Result]()
        nursery.start_soon(execute_all, session, 3, results)
        await wait_all_tasks_blocked()
        pipeline.shut(errors.UNIMPLEMENTED, "no sessions here")
        await execute_all(session, 1, results)
        nursery.cancel_scope.cancel()
    assert [(result.code, result.outcome) for result in results] == [
        (errors.UNIMPLEMENTED, Outcome.NOT_DONE)
    ] * 4


async def test_a_full_window_makes_callers_wait(autojump_clock: MockClock) -> None:
    cluster, results = Cluster(), list[Result]()
    numbers: list[int] = []

    def answer(request: Request) -> Reply:
        for batch in asked(request).batches:
            for command in batch.commands:
                if batch.session:
                    numbers.append(command.sequence - batch.first_outstanding)
        return cluster.serve(request)

    limits = SessionLimits(window_operations_max=4)
    async with running(answer, limits) as (session, _):
        await execute_all(session, 50, results)
    assert len(results) == 50
    assert max(numbers) < 4


async def test_writers_enter_a_full_window_in_the_order_of_their_arrival(autojump_clock: MockClock) -> None:
    """The order does not depend on the size of their requests, or on callers that come again at once."""
    cluster = Cluster()
    arrived: list[bytes] = []

    async with running(cluster.serve, SessionLimits(window_bytes_max=1_000)) as (session, _):

        async def write_on(writer: int) -> None:
            for number in range(20):
                write = (b"%d/%d" % (writer, number)).ljust(700 if writer == 0 else 50)
                arrived.append(write)
                await session.execute(Kind.PUT, write, 5.0)

        await session.execute(Kind.PUT, b"", 5.0)
        async with trio.open_nursery() as nursery:
            for writer in range(20):
                nursery.start_soon(write_on, writer)
    assert cluster.executed[1:] == arrived


async def test_what_begins_together_fits_the_window(autojump_clock: MockClock) -> None:
    """An empty window takes any single command, but not any group of them (hazard 95)."""
    limits = SessionLimits(window_operations_max=4, window_bytes_max=1000)
    async with running(Cluster().serve, limits) as (session, _):
        await session.execute(Kind.PUT, b"", 5.0)

        async def begin(count: int, size: int) -> int:
            begun = session.begin_all([(Kind.PUT, bytes(size), 5.0, lambda _: None)] * count)
            await trio.sleep(0.1)
            return begun

        assert [await begin(*it) for it in ((1, 5000), (2, 5000), (4, 300), (9, 1))] == [1, 1, 3, 4]


async def test_a_full_window_ends_at_the_deadline_as_not_done(autojump_clock: MockClock) -> None:
    cluster = Cluster()

    def answer(request: Request) -> Reply:
        is_write = any(batch.session for batch in asked(request).batches)
        return Reply() if is_write else cluster.serve(request)

    async with running(answer, SessionLimits(window_bytes_max=10)) as (session, nursery):
        nursery.start_soon(session.execute, Kind.PUT, b"a", 5.0)
        await wait_all_tasks_blocked()
        result = await session.execute(Kind.PUT, b"b", 1.0)
        assert result.outcome == Outcome.NOT_DONE


async def test_first_outstanding_passes_what_was_given_up(autojump_clock: MockClock) -> None:
    """Otherwise one lost answer would block the window for ever."""
    cluster, batches = Cluster(), list[tuple[int, int]]()

    def answer(request: Request) -> Reply:
        reply = cluster.serve(request)
        for batch in asked(request).batches:
            for command in batch.commands:
                batches.append((batch.first_outstanding, command.sequence))
                if command.request == b"lost":
                    return Reply()
        return reply

    async with running(answer) as (session, _):
        await session.execute(Kind.PUT, b"a", 5.0)
        lost = await session.execute(Kind.PUT, b"lost", 1.0)
        assert lost.outcome == Outcome.UNKNOWN
        await session.execute(Kind.PUT, b"b", 5.0)
    assert batches[-1] == (3, 3)


async def test_close_ends_the_session_at_the_server(autojump_clock: MockClock) -> None:
    kinds: list[int] = []
    cluster = Cluster()

    def answer(request: Request) -> Reply:
        kinds.extend(command.kind for batch in asked(request).batches for command in batch.commands)
        return cluster.serve(request)

    async with running(answer) as (session, _):
        await session.close(1.0)
        assert kinds == []
        await session.execute(Kind.PUT, b"a", 5.0)
        await session.close(1.0)
        assert kinds == [Kind.REGISTER, Kind.PUT, Kind.CLOSE]
        assert session.id == 0
