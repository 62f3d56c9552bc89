"""`Pipeline` on in-memory streams, under Trio's autojump clock."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.session_pb2 import NotLeader, Reply, Request
from raftd.shared.session.codec import encode_reply
from raftd.shared.session.limits import PipelineLimits
from raftd.shared.session.messages import Kind, Outcome, ReadResult, Result
from raftd.shared.session.pipeline import DriveResult, Pipeline, result_of
from tests.support.session_messages import asked
from tests.support.streams import InMemoryStream, in_memory_pair
from tests.unit.clientctl.model import Cluster, StoredSession
from tests.unit.shared.session.pending import into


def take(
    pipeline: Pipeline,
    sequence: int,
    results: list[Result],
    *,
    deadline: float = 5.0,
    first_outstanding: int = 1,
) -> None:
    """Add a put of session 7."""
    command = (sequence, Kind.PUT, b"request %d" % sequence, deadline)
    pipeline.take(7, first_outstanding, [command], into(results))


@asynccontextmanager
async def running(limits: PipelineLimits | None = None) -> AsyncIterator[tuple[Pipeline, trio.Nursery]]:
    pipeline = Pipeline(limits, jitter=lambda: 1.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pipeline.run)
        yield pipeline, nursery
        nursery.cancel_scope.cancel()


async def serve(stream: InMemoryStream, answer: Callable[[Request], Reply], seen: list[Request]) -> None:
    while True:
        for request in await stream.receive_all():
            seen.append(request)
            await stream.send(answer(request))


async def drive(pipeline: Pipeline, stream: InMemoryStream, ends: list[DriveResult]) -> None:
    ends.append(await pipeline.drive(stream))


async def test_a_result_that_is_there_at_once_is_not_withdrawn() -> None:
    """The deadline may pass between the wait for capacity and the sending."""

    def begin(finish: Callable[[str], None]) -> Callable[[], None]:
        finish("too late")
        return withdrawn.set

    withdrawn = trio.Event()
    with trio.CancelScope() as scope:
        scope.cancel()
        assert await result_of(begin) == "too late"
    assert not withdrawn.is_set()


async def test_commands_and_reads_are_answered(autojump_clock: MockClock) -> None:
    cluster, seen = Cluster(sessions={7: StoredSession()}), list[Request]()
    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        nursery.start_soon(serve, theirs, cluster.serve, seen)
        nursery.start_soon(drive, pipeline, ours, [])
        results: list[Result] = []
        take(pipeline, 1, results)
        await trio.testing.wait_all_tasks_blocked()
        assert [result[:3] for result in results] == [(7, 1, errors.OK)]
        read = await pipeline.read(b"range", 5.0)
        assert read.body == b"request 1"
        assert len(pipeline) == 0
        assert pipeline.size == 0
    assert asked(seen[0]).batches[0].commands[0].remaining_ms == 5000


async def test_operations_queued_without_an_upstream_go_out_as_one_message(autojump_clock: MockClock) -> None:
    cluster = Cluster(sessions={7: StoredSession()})
    seen, results = list[Request](), list[Result]()
    async with running() as (pipeline, nursery):
        for number in range(1, 101):
            take(pipeline, number, results)
        ours, theirs = in_memory_pair()
        nursery.start_soon(serve, theirs, cluster.serve, seen)
        nursery.start_soon(drive, pipeline, ours, [])
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(result.sequence for result in results) == list(range(1, 101))
    assert len(seen) == 1
    assert len(asked(seen[0]).batches) == 1


@pytest.mark.parametrize(
    "end", ["clean", "failed", "not leader"], ids=["clean end", "failed call", "not leader"]
)
async def test_unanswered_operations_move_to_the_next_upstream(autojump_clock: MockClock, end: str) -> None:
    """Hazard 87: they keep their numbers, so that the state machine recognizes a repetition."""
    results: list[Result] = []
    ends: list[DriveResult] = []
    async with running() as (pipeline, nursery):
        first, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, first, ends)
        take(pipeline, 1, results)
        take(pipeline, 2, results)
        await trio.testing.wait_all_tasks_blocked()
        sent = [c.sequence for r in await theirs.receive_all() for b in asked(r).batches for c in b.commands]
        assert sorted(sent) == [1, 2]
        if end == "not leader":
            await theirs.send(Reply(not_leader=NotLeader(leader=3, client_urls=["http://n3"])))
        else:
            theirs.close(Status(errors.UNAVAILABLE, "reset") if end == "failed" else None)
        await trio.testing.wait_all_tasks_blocked()
        assert len(ends) == 1
        assert not pipeline.is_connected
        second, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, second, ends)
        again = await theirs.receive_all()
        assert [c.sequence for r in again for b in asked(r).batches for c in b.commands] == sent
        await theirs.send(encode_reply(results=[Result(session=7, sequence=n) for n in sent]))
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(result.sequence for result in results) == [1, 2]
    match end:
        case "clean":
            assert ends == [DriveResult()]
        case "failed":
            assert ends[0].error is not None
            assert ends[0].error.text == "reset"
        case _:
            assert ends[0].not_leader is not None
            assert ends[0].not_leader.leader == 3


async def test_answers_that_came_before_the_failure_count(autojump_clock: MockClock) -> None:
    results: list[Result] = []
    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, ours, [])
        take(pipeline, 1, results)
        await theirs.receive_all()
        theirs.offer(encode_reply(results=[Result(session=7, sequence=1)]))
        theirs.close(Status(errors.UNAVAILABLE, "reset"))
        await trio.testing.wait_all_tasks_blocked()
        assert [result.outcome for result in results] == [Outcome.DEFINITE]


async def test_deadline_without_upstream_is_not_done(autojump_clock: MockClock) -> None:
    results: list[Result] = []
    async with running() as (pipeline, _):
        take(pipeline, 1, results, deadline=1.0)
        await trio.sleep(1.006)
        assert [(result.outcome, result.code) for result in results] == [
            (Outcome.NOT_DONE, errors.UNAVAILABLE)
        ]
        assert len(pipeline) == 0


async def test_deadline_after_sending_is_unknown(autojump_clock: MockClock) -> None:
    """Hazard 87: a command that was sent and not answered may have been executed."""
    results: list[Result] = []
    async with running() as (pipeline, nursery):
        ours, _theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, ours, [])
        take(pipeline, 1, results, deadline=1.0)
        await trio.sleep(1.006)
        assert [(result.outcome, result.text) for result in results] == [
            (Outcome.UNKNOWN, "etcdserver: request timed out")
        ]


async def test_nearer_deadline_wakes_earlier(autojump_clock: MockClock) -> None:
    late, early = list[Result](), list[Result]()
    async with running() as (pipeline, _):
        take(pipeline, 1, late, deadline=10.0)
        await trio.testing.wait_all_tasks_blocked()
        take(pipeline, 2, early, deadline=1.0)
        await trio.sleep(1.006)
        assert (len(late), len(early)) == (0, 1)


async def test_a_deadline_fires_after_an_earlier_one_was_withdrawn(autojump_clock: MockClock) -> None:
    results: list[Result] = []
    async with running() as (pipeline, _):
        take(pipeline, 1, results, deadline=1.0)
        pipeline.withdraw(7, 1)
        await trio.testing.wait_all_tasks_blocked()
        take(pipeline, 2, results, deadline=2.0)
        await trio.sleep(2.006)
        assert [result.sequence for result in results] == [2]


async def test_a_full_pipeline_makes_readers_wait(autojump_clock: MockClock) -> None:
    cluster, results = Cluster(), list[ReadResult]()

    async def read(pipeline: Pipeline) -> None:
        results.append(await pipeline.read(b"range", 5.0))

    async with running(PipelineLimits(operations_max=2)) as (pipeline, nursery):
        for _ in range(5):
            nursery.start_soon(read, pipeline)
        await trio.testing.wait_all_tasks_blocked()
        assert len(pipeline) == 2
        assert not pipeline.has_capacity(1)
        seen: list[Request] = []
        ours, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, ours, [])
        nursery.start_soon(serve, theirs, cluster.serve, seen)
        await trio.testing.wait_all_tasks_blocked()
        assert [result.code for result in results] == [errors.OK] * 5
        assert max(len(asked(request).reads) for request in seen) == 2


async def test_a_full_pipeline_ends_a_read_at_its_deadline(autojump_clock: MockClock) -> None:
    async with running(PipelineLimits(operations_max=1)) as (pipeline, _):
        take(pipeline, 1, [], deadline=10.0)
        result = await pipeline.read(b"range", 1.0)
        assert (result.code, result.text) == errors.TIMEOUT
        assert trio.current_time() == 1.0


async def test_a_shut_pipeline_refuses_at_once(autojump_clock: MockClock) -> None:
    results, reads = list[Result](), list[ReadResult]()

    async def read(pipeline: Pipeline) -> None:
        reads.append(await pipeline.read(b"", 5.0))

    async with running(PipelineLimits(operations_max=2)) as (pipeline, nursery):
        take(pipeline, 1, results)
        for _ in range(3):
            nursery.start_soon(read, pipeline)
        await trio.testing.wait_all_tasks_blocked()
        pipeline.shut(errors.UNIMPLEMENTED, "no such service")
        await trio.testing.wait_all_tasks_blocked()
        await read(pipeline)
        assert not pipeline.has_capacity(1)
        assert [(found.outcome, found.code) for found in results] == [
            (Outcome.NOT_DONE, errors.UNIMPLEMENTED)
        ]
        assert [(read.code, read.text) for read in reads] == [(errors.UNIMPLEMENTED, "no such service")] * 4
    assert trio.current_time() == 0


async def test_a_read_that_is_cancelled_before_sending_is_never_sent(autojump_clock: MockClock) -> None:
    async with running() as (pipeline, nursery):
        with trio.move_on_after(1):
            await pipeline.read(b"range", 5.0)
        assert len(pipeline) == 0
        ours, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, ours, [])
        with trio.move_on_after(1) as scope:
            await theirs.receive_all()
        assert scope.cancelled_caught


async def test_withdrawn_after_sending_is_not_sent_again(autojump_clock: MockClock) -> None:
    results: list[Result] = []
    async with running(PipelineLimits(operations_max=1)) as (pipeline, nursery):
        first, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, first, [])
        take(pipeline, 1, results)
        assert not pipeline.has_capacity(1)
        await theirs.receive_all()
        pipeline.withdraw(7, 1)
        pipeline.withdraw(7, 1)
        theirs.close()
        await trio.testing.wait_all_tasks_blocked()
        second, theirs = in_memory_pair()
        nursery.start_soon(drive, pipeline, second, [])
        assert pipeline.has_capacity(1)
        take(pipeline, 2, results, first_outstanding=2)
        (request,) = await theirs.receive_all()
        assert [command.sequence for command in asked(request).batches[0].commands] == [2]
    assert not results


async def test_concurrent_registrations_are_kept_apart(autojump_clock: MockClock) -> None:
    cluster = Cluster()
    results: list[Result] = []
    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        nursery.start_soon(serve, theirs, cluster.serve, [])
        nursery.start_soon(drive, pipeline, ours, [])
        numbers = [pipeline.register(5.0, results.append) for _ in range(2)]
        await trio.testing.wait_all_tasks_blocked()
        assert [result[1] for result in results] == numbers
        assert len(cluster.sessions) == 2


async def test_unavailable_reads_are_asked_again_after_a_pause(autojump_clock: MockClock) -> None:
    """Hazard 95: the pauses double."""
    times: list[float] = []

    def answer(request: Request) -> Reply:
        times.append(trio.current_time())
        code = errors.OK if len(times) == 4 else errors.UNAVAILABLE
        return encode_reply(read_results=[ReadResult(id=read.id, code=code) for read in asked(request).reads])

    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        nursery.start_soon(serve, theirs, answer, [])
        nursery.start_soon(drive, pipeline, ours, [])
        result = await pipeline.read(b"range", 5.0)
        assert result.code == errors.OK
    assert times == pytest.approx([0, 0.02, 0.06, 0.14])


async def test_leaves_an_upstream_that_cannot_serve(autojump_clock: MockClock) -> None:
    ends: list[DriveResult] = []

    async def drive_and_leave(stream: InMemoryStream) -> None:
        ends.append(await pipeline.drive(stream, leave_when_unavailable=True))

    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        nursery.start_soon(drive_and_leave, ours)
        nursery.start_soon(pipeline.read, b"range", 5.0)
        (request,) = await theirs.receive_all()
        await theirs.send(
            encode_reply(read_results=[ReadResult(id=asked(request).reads[0].id, code=errors.UNAVAILABLE)])
        )
        await trio.testing.wait_all_tasks_blocked()
        assert ends == [DriveResult(unavailable=True)]
        assert len(pipeline) == 1


async def test_a_small_batch_does_not_wait_for_a_slow_reply(autojump_clock):
    async with running() as (pipeline, nursery):
        ours, theirs = in_memory_pair()
        for number in range(1, 11):
            take(pipeline, number, [])
        nursery.start_soon(drive, pipeline, ours, [])
        await theirs.receive_all()
        for number in range(11, 14):
            added_at = trio.current_time()
            take(pipeline, number, [])
            (request,) = await theirs.receive_all()
            assert asked(request).batches[0].sequences == (number,)
            assert 0 < trio.current_time() - added_at <= PipelineLimits().hold_max_s
