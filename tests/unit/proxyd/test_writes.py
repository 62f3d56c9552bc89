"""Writes of stock clients through a proxy: to the current leader, and exactly once."""

import statistics
from collections.abc import Sequence
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from raftd.serving.frontend import unary_writes
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse
from raftd.shared.session.codec import encode_request
from raftd.shared.session.limits import SERVER_LIMITS, SessionLimits
from raftd.shared.session.messages import Command, Kind, Result
from raftd.shared.transport.options import RECEIVE_BYTES
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting


async def test_a_put_goes_to_the_leader_alone(autojump_clock: MockClock, setting: Setting) -> None:
    reply = await setting.put(b"k")
    assert reply.header.member_id == 1
    assert len(setting.cluster.executed) == 1
    assert not setting.cluster.nodes[2].batches
    assert not setting.cluster.nodes[3].batches


async def test_unary_callers_share_one_session(autojump_clock: MockClock, setting: Setting) -> None:
    puts = [setting.start(setting.put, b"k%d" % i) for i in range(50)]
    for put in puts:
        await put.wait()
    assert len(setting.cluster.sessions) == 1
    assert len(setting.cluster.executed) == 50


async def put_all_at_once(setting: Setting, keys: Sequence[bytes]) -> None:
    """None is answered before the last one has come."""
    leader = setting.cluster.nodes[1]
    leader.deaf = True
    puts = [setting.start(setting.put, key) for key in keys]
    await wait_all_tasks_blocked()
    leader.deaf = False
    leader.break_sessions()
    for put in puts:
        await put.wait()


@pytest.mark.parametrize("window", [{"window_operations_max": 4}, {"window_bytes_max": 4_000}])
async def test_writes_wait_for_a_full_sessions_window(autojump_clock, setting, monkeypatch, window):
    monkeypatch.setattr(unary_writes, "_SESSION_LIMITS", SessionLimits(**window))
    await setting.put(b"first")
    await put_all_at_once(setting, [b"k" * 900] * 10)
    assert len(setting.cluster.sessions) == 1
    assert len(setting.cluster.executed) == 11
    assert max(len(batch.commands) for batch in setting.cluster.nodes[1].batches) == 4


async def test_writes_of_several_clients_leave_together(autojump_clock: MockClock, setting: Setting) -> None:
    """An entry costs the nodes as much as a hundred commands."""

    async def write_on() -> None:
        for _ in range(5):
            await setting.put(b"k")

    clients = [setting.start(write_on) for _ in range(8)]
    for client in clients:
        await client.wait()
    sizes = [len(batch.commands) for batch in setting.cluster.nodes[1].batches if batch.session]
    assert sum(sizes) == 8 * 5
    assert sizes[-4:-1] == [8, 8, 8]


@pytest.mark.parametrize("answer_s", [0, 0.004, 0.02, 0.4])
async def test_a_lone_clients_write_leaves_at_once(
    autojump_clock: MockClock, setting: Setting, answer_s: float
) -> None:
    """Even after a burst from other clients; then one write is delayed by a fraction of its response time."""
    setting.cluster.nodes[1].answers_after_s = answer_s
    for _ in range(40):
        await setting.put(b"first")
    for put in [setting.start(setting.put, b"k") for _ in range(4)]:
        await put.wait()
    delays = []
    for _ in range(3):
        before = trio.current_time()
        await setting.put(b"k")
        delays.append(trio.current_time() - before - answer_s)
    assert delays[0] < 1.5 * max(0.001, min(answer_s / 4, SERVER_LIMITS.hold_max_s / 2))
    assert delays[1:] == [pytest.approx(0), pytest.approx(0)]


async def test_writes_that_come_at_a_steady_rate_hardly_wait(
    autojump_clock: MockClock, setting: Setting
) -> None:
    answer_s = setting.cluster.nodes[1].answers_after_s = 0.003
    await setting.put(b"first")
    puts = [setting.start(setting.put, b"k") for _ in range(30)]  # once there was a burst
    for _ in range(300):
        puts.append(setting.start(setting.put, b"k"))
        await trio.sleep(0.0008)
    for put in puts:
        await put.wait()
    assert statistics.median(put.took_s for put in puts) < 2.5 * answer_s


async def test_a_full_batch_is_sent_at_once(autojump_clock, setting):
    await setting.put(b"first")
    node, worth = setting.cluster.nodes[1], SERVER_LIMITS.message_operations_worth
    node.forgets_replies = True

    async def executed_after(count):
        for _ in range(count):
            setting.start(setting.put, b"k", 5.0)
        await wait_all_tasks_blocked()
        return len(setting.cluster.executed) - 1

    await executed_after(2 * worth)
    await trio.sleep(SERVER_LIMITS.hold_max_s)
    assert await executed_after(worth - 1) == 2 * worth
    assert await executed_after(1) == 3 * worth


async def test_a_client_that_leaves_while_writes_are_batched(autojump_clock, setting):
    """Hazard 92."""
    await setting.put(b"first")
    setting.cluster.nodes[1].answers_after_s = 0.1
    puts = [setting.start(setting.put, b"k") for _ in range(8)]
    await trio.sleep(0.05)
    held = setting.start(setting.put, b"held")
    await wait_all_tasks_blocked()
    held.scope.cancel()
    for put in puts:
        await put.wait()
    await setting.put(b"last")
    assert len(setting.cluster.executed) == 1 + 8 + 1


async def test_a_write_waits_for_a_new_leader(autojump_clock: MockClock, setting: Setting) -> None:
    """SIGKILL of the leader: the client sees a delay, not an error."""
    setting.cluster.nodes[1].kill()
    put = setting.start(setting.put, b"k")
    await trio.sleep(0.7)
    assert not put.done.is_set()
    setting.cluster.elect(2, term=2, told=(2, 3))
    assert (await put.wait()).header.member_id == 2
    assert len(setting.cluster.executed) == 1


async def test_a_change_of_leader_is_acted_on_at_once(autojump_clock: MockClock, setting: Setting) -> None:
    """Writes that wait for a leader continue at once when the table names one."""
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(0, term=1, told=(2, 3))
    put = setting.start(setting.put, b"k")
    await trio.sleep(0.5)
    setting.cluster.elect(3, term=2, told=(3,))
    before = trio.current_time()
    await put.wait()
    assert trio.current_time() == before


async def test_resent_to_the_new_leader_under_the_same_number(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 87: executed, but the reply was lost with the leader: the number makes the resend harmless."""
    await setting.put(b"first")
    setting.cluster.nodes[1].forgets_replies = True
    put = setting.start(setting.put, b"k")
    await until(lambda: len(setting.cluster.executed) == 2)
    setting.cluster.nodes[1].kill()
    setting.cluster.elect(2, term=2, told=(2, 3))
    await put.wait()
    assert len(setting.cluster.executed) == 2
    resent = [command for batch in setting.cluster.nodes[2].batches for command in batch.commands]
    assert [(command.sequence, command.kind) for command in resent] == [(2, Kind.PUT)]


async def test_a_redirected_write_follows_the_table(autojump_clock: MockClock, setting: Setting) -> None:
    """The old leader reports that it has stepped down before the table names its successor."""
    setting.cluster.nodes[1].leader = 0
    put = setting.start(setting.put, b"k")
    await trio.sleep(0.3)
    assert setting.cluster.nodes[1].batches
    assert not put.done.is_set()
    setting.cluster.elect(2, term=2)
    assert (await put.wait()).header.member_id == 2
    assert len(setting.cluster.executed) == 1


async def test_a_leader_that_neither_answers_nor_leads_is_not_hammered(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 95: while the table is behind, the redirected stream is retried with a pause."""
    for node in setting.cluster.nodes.values():
        node.muted = True
    setting.cluster.nodes[1].leader = 2
    dials = setting.cluster.nodes[1].dials
    put = setting.start(setting.put, b"k", 0.3)
    with pytest.raises(Status):
        await put.wait()
    assert setting.cluster.nodes[1].dials - dials <= 5


async def test_a_stuck_leader_loses_its_commands_to_the_next(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """A partitioned leader keeps its stream to us open but commits nothing; the highest term wins."""
    await setting.put(b"first")
    setting.cluster.nodes[1].deaf = True
    put = setting.start(setting.put, b"k")
    await trio.sleep(0.4)
    setting.cluster.elect(3, term=2, told=(2, 3))
    assert (await put.wait()).header.member_id == 3


async def test_without_a_leader_the_deadline_ends_a_write(autojump_clock: MockClock, bare: Setting) -> None:
    """Hazard 92: 20 ms before the caller's deadline, so that the answer arrives; it is surely not done."""
    put = bare.start(bare.put, b"k", 2.0)
    with pytest.raises(Status) as raised:
        await put.wait()
    assert (raised.value.code, raised.value.text) == errors.NO_LEADER
    assert raised.value.known_outcome == Outcome.NOT_DONE
    assert put.took_s == pytest.approx(1.98, abs=0.006)


async def test_without_a_deadline_a_write_waits_as_long_as_in_etcd(
    autojump_clock: MockClock, bare: Setting
) -> None:
    """At most 5 s + 2 election timeouts."""
    put = bare.start(bare.put, b"k")
    with pytest.raises(Status) as raised:
        await put.wait()
    assert (raised.value.code, raised.value.text) == errors.NO_LEADER
    assert put.took_s == pytest.approx(5.6, abs=0.01)


async def test_an_unanswered_write_is_unknown_at_its_deadline(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 87: sent, never answered: nobody can say."""
    await setting.put(b"first")
    setting.cluster.nodes[1].forgets_replies = True
    put = setting.start(setting.put, b"k", 1.0)
    with pytest.raises(Status) as raised:
        await put.wait()
    assert (raised.value.code, raised.value.text) == errors.TIMEOUT
    assert raised.value.known_outcome == Outcome.UNKNOWN
    assert len(setting.cluster.executed) == 2


async def test_errors_of_raftd_pass_unchanged(autojump_clock: MockClock, setting: Setting) -> None:
    code, text = errors.KEY_NOT_PROVIDED

    def refuse(session: int, command: Command) -> Result | None:
        return Result(code=code, text=text) if command.kind == Kind.PUT else None

    setting.cluster.refusal = refuse
    with pytest.raises(Status) as raised:
        await setting.put(b"")
    assert (raised.value.code, raised.value.text) == errors.KEY_NOT_PROVIDED
    assert raised.value.known_outcome == Outcome.NOT_DONE


async def test_too_many_writes_are_refused_at_once(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 95: what is pending is bounded, and what is refused is surely not done."""
    monkeypatch.setattr(unary_writes, "_SESSION_LIMITS", SessionLimits(window_operations_max=2))
    setting.proxy.anonymous.leader_link.pipeline.limits = replace(SERVER_LIMITS, operations_max=2)
    await setting.put(b"first")
    setting.cluster.nodes[1].deaf = True
    puts = [setting.start(setting.put, b"k%d" % i, 1.0) for i in range(4)]
    await wait_all_tasks_blocked()
    with pytest.raises(Status) as raised:
        await setting.put(b"one more")
    assert (raised.value.code, raised.value.text) == errors.TOO_MANY_REQUESTS
    assert raised.value.known_outcome == Outcome.NOT_DONE
    for put in puts:
        with pytest.raises(Status):
            await put.wait()


async def test_the_unsent_write_of_a_client_that_leaves_is_dropped(
    autojump_clock: MockClock, bare: Setting
) -> None:
    """Hazard 92: work does not continue for a caller that is gone."""
    put = bare.start(bare.put, b"k")
    await trio.sleep(0.2)
    put.scope.cancel()
    await put.done.wait()
    bare.cluster.elect(1, term=1)
    await bare.put(b"other")
    assert [request for _, _, request in bare.cluster.executed if b"other" not in request] == []


async def test_an_expired_session_is_replaced(autojump_clock: MockClock, setting: Setting) -> None:
    """Sent exactly once and not known to the state: surely not done, so it may run under a new session."""
    await setting.put(b"first")
    setting.cluster.sessions.clear()
    await setting.put(b"k")
    assert len(setting.cluster.executed) == 2


async def test_an_unknown_outcome_never_has_the_code_of_a_rejection(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Stock clients see only the code. Here the put is done, and its session expires before the retry."""
    await setting.put(b"first")
    leader = setting.cluster.nodes[1]
    leader.forgets_replies = True
    put = setting.start(setting.put, b"k")
    await trio.sleep(0.1)
    setting.cluster.sessions.clear()
    leader.forgets_replies = False
    leader.break_sessions()
    with pytest.raises(Status) as raised:
        await put.wait()
    assert len(setting.cluster.executed) == 2
    assert (raised.value.code, raised.value.known_outcome) == (errors.UNAVAILABLE, Outcome.UNKNOWN)


async def test_closing_ends_the_sessions(autojump_clock: MockClock, setting: Setting) -> None:
    await setting.put(b"first")
    await setting.proxy.anonymous.close()
    kinds = [command.kind for batch in setting.cluster.nodes[1].batches for command in batch.commands]
    assert kinds == [Kind.REGISTER, Kind.PUT, Kind.CLOSE]


async def test_what_is_too_large_shares_no_stream(autojump_clock: MockClock, setting: Setting) -> None:
    """Hazard 90: a request that just fits the message limit exceeds it once wrapped. The node would then end
    the shared stream, with everybody's operations, at each retry. So such a write goes to the leader in a
    call of its own, and the leader decides whether to accept it."""
    leader = setting.cluster.nodes[1]
    leader.unary_replies["Put"] = lambda request: PutResponse().SerializeToString()
    for size in (REQUEST_BYTES_MAX, RECEIVE_BYTES - 4):
        with pytest.raises(Status) as raised:
            await setting.get(bytes(size))
        assert raised.value.args[:2] == errors.REQUEST_TOO_LARGE
        await setting.put(bytes(size))
    assert leader.unary_calls == ["Put"] * 2
    assert not setting.cluster.sessions
    assert not any(node.reads for node in setting.cluster.nodes.values())


async def test_the_largest_request_passes(autojump_clock: MockClock, setting: Setting) -> None:
    overhead = PutRequest(key=bytes(REQUEST_BYTES_MAX), value=b"v").ByteSize() - REQUEST_BYTES_MAX
    await setting.put(bytes(REQUEST_BYTES_MAX - overhead))
    (batch,) = [batch for batch in setting.cluster.nodes[1].batches if batch.session]
    assert len(batch.commands[0].request) == REQUEST_BYTES_MAX
    assert encode_request(batches=[batch]).ByteSize() < RECEIVE_BYTES
