"""Reads through a proxy: spread over healthy followers, moved when a node fails, never back in time."""

import gc
import weakref

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from proxyd.routing.connection_state import ConnectionState, ConnectionStates
from raftd.serving.transport.local_calls import AwaitedCall, invoke
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.etcd.transactions import is_read_only, is_serializable
from raftd.shared.pb.rpc_pb2 import (
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)
from raftd.shared.session.batching import _PAUSE_MIN_S
from raftd.shared.session.fast_codec import node_fields_of
from raftd.shared.session.limits import READ_BATCH_MIN
from raftd.shared.transport.method import Method
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting, caller


def served(setting: Setting) -> list[int]:
    return [len(node.reads) for node in setting.cluster.nodes.values()]


async def test_reads_go_to_followers_in_turn(autojump_clock: MockClock, setting: Setting) -> None:
    for _ in range(100):
        await setting.get(b"k")
    assert served(setting) == [0, 50, 50]
    assert setting.proxy.counters()["reads_by_followers"] == 100


@pytest.mark.interpreted
async def test_an_answered_read_is_not_kept(autojump_clock: MockClock, setting: Setting) -> None:
    """Not even until the next garbage collection, with all that shared its message."""
    gc.disable()
    try:
        kept = []
        for number in range(3):
            call = AwaitedCall(
                Method.unary("Range"), setting.proxy.anonymous.kv.range, (), "ipv4:127.0.0.1:5"
            )
            kept.append(weakref.ref(call))
            call.request = RangeRequest(key=b"%d" % number).SerializeToString()
            await call.result()
            del call
        await wait_all_tasks_blocked()
        assert [it() for it in kept] == [None] * 3
    finally:
        gc.enable()


@pytest.mark.parametrize("clients", [4, 20, 200])
async def test_only_the_reads_of_many_clients_wait_for_each_other(
    autojump_clock: MockClock, setting: Setting, clients: int
) -> None:
    """Clients that were answered together return one by one. A lone reader after that is delayed only
    once."""

    async def read_on(number: int) -> float:
        await setting.get(b"k")
        await trio.sleep(number * _PAUSE_MIN_S / clients / 2)
        began = trio.current_time()
        await setting.get(b"k")
        return trio.current_time() - began

    waited_s = [await it.wait() for it in [setting.start(read_on, number) for number in range(clients)]]
    assert (max(waited_s) > 0) == (clients >= READ_BATCH_MIN)
    assert max(waited_s) <= 2 * _PAUSE_MIN_S + 1e-9  # until the burst has ended
    await setting.get(b"k")
    alone = setting.start(setting.get, b"k")
    await alone.wait()
    assert alone.took_s == 0


async def test_a_new_leader_is_spared_and_the_old_one_serves(
    autojump_clock: MockClock, setting: Setting
) -> None:
    await setting.get(b"k")
    setting.cluster.elect(2, term=2)
    await wait_all_tasks_blocked()
    before = served(setting)
    for _ in range(10):
        await setting.get(b"k")
    assert [after - earlier for after, earlier in zip(served(setting), before, strict=True)] == [5, 0, 5]


async def test_the_leader_serves_when_no_follower_is_healthy(
    autojump_clock: MockClock, setting: Setting
) -> None:
    setting.cluster.nodes[2].kill()
    setting.cluster.nodes[3].behind = 1
    await trio.sleep(0.5)
    reply = await setting.get(b"k")
    assert reply.header.member_id == 1
    assert setting.proxy.counters()["reads_by_leader"] == 1


async def test_a_lagging_follower_is_left_out_and_taken_back(
    autojump_clock: MockClock, setting: Setting
) -> None:
    node = setting.cluster.nodes[3]
    node.behind = 1
    await trio.sleep(0.5)
    for _ in range(10):
        await setting.get(b"k")
    assert served(setting) == [0, 10, 0]
    node.behind = 0
    await trio.sleep(0.2)
    for _ in range(10):
        await setting.get(b"k")
    assert served(setting) == [0, 15, 5]


async def test_a_read_on_a_node_that_dies_is_answered_by_another(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.serving.frontend.unary_reads._BATCHES_IN_FLIGHT", 4)
    setting.cluster.nodes[2].deaf = setting.cluster.nodes[3].deaf = True
    gets = []
    for _ in range(4):  # those that come together go to one node
        gets.append(setting.start(setting.get, b"k"))
        await wait_all_tasks_blocked()
    setting.cluster.nodes[3].deaf = False
    before = trio.current_time()
    setting.cluster.nodes[2].kill()
    await until(lambda: sum(get.done.is_set() for get in gets) == 2)
    assert trio.current_time() - before <= 0.001
    assert setting.proxy.counters()["reads_moved"] == 2
    setting.cluster.nodes[3].break_sessions()
    for get in gets:
        await get.wait()


async def test_a_read_on_a_node_that_falls_silent_is_answered_by_another(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """A stopped process keeps its connections: one election timeout of silence is enough."""
    for node_id in (2, 3):
        setting.cluster.nodes[node_id].deaf = setting.cluster.nodes[node_id].muted = True
    get = setting.start(setting.get, b"k", 5.0)
    await get.wait()
    assert get.took_s < 0.5
    assert len(setting.cluster.nodes[1].reads) == 1


async def test_unavailable_is_tried_elsewhere_and_again_until_the_deadline(
    autojump_clock: MockClock, setting: Setting
) -> None:
    for node in setting.cluster.nodes.values():
        node.refuses_reads = True
    get = setting.start(setting.get, b"k", 2.0)
    await trio.sleep(1.0)
    setting.cluster.nodes[1].refuses_reads = False
    assert (await get.wait()).header.member_id == 1
    # Hazard 95: in rounds with a pause between them.
    assert sum(served(setting)) <= 3 * 25 + 3


async def test_reads_end_at_their_deadline(autojump_clock: MockClock, setting: Setting) -> None:
    """Hazard 92."""
    for node in setting.cluster.nodes.values():
        node.deaf = True
    get = setting.start(setting.get, b"k", 1.0)
    with pytest.raises(Status) as raised:
        await get.wait()
    assert (raised.value.code, raised.value.text) == errors.TIMEOUT
    assert get.took_s == pytest.approx(0.98, abs=0.006)


async def test_without_a_leader_linearizable_reads_wait(autojump_clock: MockClock, bare: Setting) -> None:
    get = bare.start(bare.get, b"k", 2.0)
    with pytest.raises(Status) as raised:
        await get.wait()
    assert (raised.value.code, raised.value.text) == errors.NO_LEADER
    assert get.took_s == pytest.approx(1.98, abs=0.006)
    assert sum(served(bare)) == 0
    get = bare.start(bare.get, b"k")
    await trio.sleep(1.0)
    bare.cluster.elect(1, term=1)
    await get.wait()


async def test_without_a_leader_serializable_reads_continue(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """One node left of three."""
    setting.cluster.nodes[1].kill()
    setting.cluster.nodes[2].kill()
    setting.cluster.elect(0, term=1)
    await trio.sleep(0.01)
    assert (await setting.get(b"k", serializable=True)).header.member_id == 3


async def test_serializable_reads_of_one_connection_stay_on_one_node(
    autojump_clock: MockClock, setting: Setting
) -> None:
    for _ in range(10):
        await setting.get(b"k", serializable=True, peer="ipv4:127.0.0.1:1")
    assert sorted(served(setting)) == [0, 0, 10]


async def test_serializable_reads_never_go_back_in_time(autojump_clock: MockClock, setting: Setting) -> None:
    """Hazard 40: when they move they carry the highest revision their connection has seen."""
    first = await setting.get(b"k", serializable=True, peer="ipv4:127.0.0.1:1")
    node = setting.cluster.nodes[first.header.member_id]
    setting.cluster.revision = 77
    await setting.get(b"k", serializable=True, peer="ipv4:127.0.0.1:1")
    node.kill()
    moved = await setting.get(b"k", serializable=True, peer="ipv4:127.0.0.1:1")
    assert moved.header.member_id != node.member_id
    assert setting.cluster.nodes[moved.header.member_id].reads[-1].min_revision == 77
    other = await setting.get(b"k", serializable=True, peer="ipv4:127.0.0.1:2")
    assert setting.cluster.nodes[other.header.member_id].reads[-1].min_revision == 0


async def test_a_linearizable_read_binds_later_serializable_ones(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 40: a later read at another node must not return an older state."""
    setting.cluster.revision = 42
    await setting.get(b"k")
    reply = await setting.get(b"k", serializable=True)
    assert setting.cluster.nodes[reply.header.member_id].reads[-1].min_revision == 42


async def test_a_write_binds_later_serializable_reads(autojump_clock: MockClock, setting: Setting) -> None:
    """Hazard 40: a client sees what it has written, as at one node of etcd."""
    written = await setting.put(b"k")
    assert written.header.revision > 1
    reply = await setting.get(b"k", serializable=True)
    assert setting.cluster.nodes[reply.header.member_id].reads[-1].min_revision == written.header.revision


async def test_remembered_connections_are_bounded(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxyd.routing.connection_state.CONNECTIONS_MAX", 2)
    connections = ConnectionStates()
    first, second = connections.of("1"), connections.of("2")
    assert connections.of("1") is first
    connections.of("3")
    assert connections.of("1") is first
    assert connections.of("2") is not second


async def test_read_only_transactions_are_reads(autojump_clock: MockClock, setting: Setting) -> None:
    get = RequestOp(request_range=RangeRequest(key=b"k"))
    request = TxnRequest(success=[get, RequestOp(request_txn=TxnRequest(failure=[get]))])
    call = caller(trio.current_time() + 5)
    reply = await invoke(setting.proxy.anonymous.kv.txn, request.SerializeToString(), call)
    assert TxnResponse.FromString(reply).header.member_id in (2, 3)
    assert [read.txn for node in setting.cluster.nodes.values() for read in node.reads] == [True]


def test_what_a_transaction_changes() -> None:
    get = RequestOp(request_range=RangeRequest(key=b"k", serializable=True))
    put = RequestOp(request_put=PutRequest(key=b"k"))
    nested = RequestOp(request_txn=TxnRequest(failure=[put]))
    assert is_read_only(TxnRequest())
    assert is_read_only(TxnRequest(success=[get]))
    assert not is_read_only(TxnRequest(failure=[put]))
    assert not is_read_only(TxnRequest(success=[get, nested]))
    assert is_serializable(TxnRequest(success=[get]))
    assert not is_serializable(TxnRequest())
    assert not is_serializable(TxnRequest(success=[get], failure=[RequestOp(request_range=RangeRequest())]))


async def test_too_many_waiting_reads_are_refused(
    autojump_clock: MockClock, bare: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 95."""
    monkeypatch.setattr("proxyd.routing.reads.WAITING_READS_MAX", 3)
    gets = [bare.start(bare.get, b"k") for _ in range(3)]
    await wait_all_tasks_blocked()
    with pytest.raises(Status) as raised:
        await bare.get(b"k")
    assert (raised.value.code, raised.value.text) == errors.TOO_MANY_REQUESTS
    bare.cluster.elect(1, term=1)
    for get in gets:
        await get.wait()


async def test_a_reader_that_leaves_is_forgotten(autojump_clock: MockClock, bare: Setting) -> None:
    """Hazard 92."""
    get = bare.start(bare.get, b"k")
    await wait_all_tasks_blocked()
    assert len(bare.proxy.anonymous.reads) == 1
    get.scope.cancel()
    await get.done.wait()
    assert len(bare.proxy.anonymous.reads) == 0


async def test_a_malformed_range_is_refused(autojump_clock: MockClock, setting: Setting) -> None:
    with pytest.raises(Status) as raised:
        await invoke(setting.proxy.anonymous.kv.range, b"\xff\xff", caller())
    assert raised.value.code == errors.INTERNAL


def test_what_a_connection_saw_is_the_highest_revision_of_all_replies() -> None:
    """Hazard 40."""
    node = node_fields_of(cluster_id=(1 << 64) - 1, member_id=(1 << 64) - 1, raft_term=(1 << 64) - 1)
    connection = ConnectionState()
    for revisions in ([7], [300, 299, 300], [(1 << 63) - 2, (1 << 63) - 1, 5]):
        connection.on_replies(
            node.added_to(
                RangeResponse(header=ResponseHeader(revision=revision), count=1).SerializeToString()
            )
            for revision in revisions
        )
        assert connection.revision == max(revisions)
    alone = ConnectionState()
    alone.on_replies([RangeResponse(header=ResponseHeader(revision=4)).SerializeToString(), b""])
    assert alone.revision == 4


async def test_batched_serializable_reads_keep_their_own_node_and_revision(autojump_clock, setting):
    async def get(number):
        reply = await setting.get(b"k", serializable=True, peer=f"ipv4:127.0.0.1:{number}")
        return reply.header.member_id

    async def get_together():
        return [await started.wait() for started in [setting.start(get, number) for number in revisions]]

    revisions = range(10, 10 + 2 * READ_BATCH_MIN)
    members = await get_together()
    assert members.count(members[0]) == len(members) // 2, "new connections are spread over the followers"
    for number in revisions:
        setting.cluster.revision = number
        await get(number)
    for node in setting.cluster.nodes.values():
        node.reads.clear()
    assert await get_together() == members
    for member_id, node in setting.cluster.nodes.items():
        expected = [number for number, member in zip(revisions, members, strict=True) if member == member_id]
        assert sorted(read.min_revision for read in node.reads) == expected


async def test_a_silent_node_delays_only_the_connections_that_stick_to_it(autojump_clock, setting):
    async def get(port):
        reply = await setting.get(b"k", serializable=True, peer=f"ipv4:127.0.0.1:{port}")
        return reply.header.member_id

    silent, healthy = await get(1), await get(2)
    setting.cluster.nodes[silent].deaf = True
    stuck = []
    for _ in range(2 * READ_BATCH_MIN):
        stuck.append(setting.start(get, 1))
        await trio.sleep(_PAUSE_MIN_S / 2)
    other = setting.start(get, 2)
    assert (await other.wait(), other.took_s) == (healthy, 0)
    setting.cluster.nodes[silent].kill()
    assert silent not in [await started.wait() for started in stuck]
