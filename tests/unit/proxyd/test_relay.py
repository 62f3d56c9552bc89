"""Session streams relayed by a proxy: the clients' sessions and sequence numbers, with the proxy's
retries."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from proxyd import config
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.pb.rpc_pb2 import PutResponse, RangeRequest, RangeResponse
from raftd.shared.session.codec import encode_request
from raftd.shared.session.limits import SERVER_LIMITS
from raftd.shared.session.messages import Batch, Command, Kind, Outcome, Read
from tests.support.waiting import until
from tests.unit.proxyd.conftest import Setting
from tests.unit.proxyd.relay_client import FakeClient, put

pytestmark = pytest.mark.interpreted


@pytest.fixture
async def client(setting: Setting) -> FakeClient:
    return FakeClient(setting)


async def test_a_clients_session_is_carried_as_it_is(autojump_clock: MockClock, client: FakeClient) -> None:
    session = await client.register()
    await client.send(session, put(1), put(2))
    await until(lambda: len(client.results) == 2)
    assert [(result.session, result.sequence, result.code) for result in client.results] == [
        (session, 1, 0),
        (session, 2, 0),
    ]
    assert [entry[:2] for entry in client.setting.cluster.executed] == [(session, 1), (session, 2)]


async def test_correlation_numbers_of_two_clients_do_not_collide(
    autojump_clock: MockClock, setting: Setting
) -> None:
    first, second = FakeClient(setting), FakeClient(setting)
    assert await first.register() != await second.register()


async def test_pending_commands_go_to_the_new_leader(autojump_clock: MockClock, client: FakeClient) -> None:
    """Hazard 87: the reply died with the leader; the client sees a delay, and one execution."""
    session = await client.register()
    cluster = client.setting.cluster
    cluster.nodes[1].forgets_replies = True
    await client.send(session, put(1), put(2))
    await until(lambda: len(cluster.executed) == 2)
    cluster.nodes[1].kill()
    await client.send(session, put(3))
    await trio.sleep(0.5)
    assert not client.results
    cluster.elect(3, term=2, told=(2, 3))
    await until(lambda: len(client.results) == 3)
    assert [entry[:2] for entry in cluster.executed] == [(session, 1), (session, 2), (session, 3)]
    assert all(result.outcome == Outcome.DEFINITE for result in client.results)


async def test_a_command_that_another_proxy_had_sent_is_not_executed_again(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """Hazard 87: a client that continues elsewhere repeats its pending commands under their numbers."""
    client = FakeClient(setting)
    session = await client.register()
    setting.cluster.nodes[1].forgets_replies = True
    await client.send(session, put(1))
    await until(lambda: setting.cluster.executed)
    client.handler.scope.cancel()
    setting.cluster.nodes[1].forgets_replies = False
    again = FakeClient(setting)
    await again.send(session, put(1))
    await until(lambda: again.results)
    assert len(setting.cluster.executed) == 1


async def test_results_go_to_the_stream_on_which_the_client_spoke_last(
    autojump_clock: MockClock, setting: Setting
) -> None:
    """The client has abandoned a stream whose end the proxy has not seen yet, and resends its unanswered
    commands."""
    before = FakeClient(setting)
    session = await before.register()
    setting.cluster.nodes[1].deaf = True
    await before.send(session, put(1), put(2))
    await wait_all_tasks_blocked()
    after = FakeClient(setting)
    await after.send(session, put(1), put(2), put(3))
    await wait_all_tasks_blocked()
    before.stream.close()
    await before.handler.done.wait()
    assert len(setting.proxy.anonymous.leader_link.pipeline) == 3
    setting.cluster.nodes[1].deaf = False
    setting.cluster.nodes[1].break_sessions()
    await until(lambda: len(after.results) == 3)
    assert not before.results
    assert len(setting.cluster.executed) == 3


async def test_only_registrations_go_without_a_session(autojump_clock: MockClock, client: FakeClient) -> None:
    await client.send(0, put(4))
    await until(lambda: client.results)
    assert (client.results[0].sequence, client.results[0].outcome) == (4, Outcome.NOT_DONE)
    assert client.results[0].code == errors.INVALID_ARGUMENT


async def test_what_a_client_left_behind_is_dropped(autojump_clock: MockClock, setting: Setting) -> None:
    client = FakeClient(setting)
    session = await client.register()
    for node in setting.cluster.nodes.values():
        node.deaf = True
    read = Read(id=1, request=RangeRequest(key=b"k").SerializeToString())
    await client.send(session, put(1), put(2))
    await client.stream.send(encode_request(reads=[read]))
    await wait_all_tasks_blocked()
    pipeline = setting.proxy.anonymous.leader_link.pipeline
    assert len(pipeline) == 2
    client.stream.close()
    await client.handler.done.wait()
    assert len(pipeline) == 0


async def test_an_expired_session_is_reported(autojump_clock: MockClock, client: FakeClient) -> None:
    """It is the client's session, and the client's decision: never registered again under a pending
    command."""
    await client.send(12345, put(1))
    await until(lambda: client.results)
    assert client.results[0].outcome == Outcome.SESSION_EXPIRED


async def test_the_deadline_ends_a_command_and_says_what_is_known(
    autojump_clock: MockClock, client: FakeClient
) -> None:
    """Hazards 87, 92: never sent is not done; sent and unanswered is unknown."""
    session = await client.register()
    cluster = client.setting.cluster
    cluster.nodes[1].forgets_replies = True
    await client.send(session, put(1, remaining_ms=500))
    await until(lambda: client.results)
    assert client.results[0].outcome == Outcome.UNKNOWN
    cluster.nodes[1].kill()
    cluster.elect(0, term=1, told=(2, 3))
    await wait_all_tasks_blocked()
    await client.send(session, put(2, remaining_ms=500))
    await until(lambda: len(client.results) == 2)
    assert client.results[1].outcome == Outcome.NOT_DONE
    assert (client.results[1].code, client.results[1].text) == errors.NO_LEADER


async def test_reads_of_a_stream_go_to_followers_and_keep_their_ids(
    autojump_clock: MockClock, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "MAX_READS_TOGETHER", 4)
    request = RangeRequest(key=b"k").SerializeToString()
    reads = [Read(id=100 + number, request=request, min_revision=3) for number in range(10)]
    await client.stream.send(encode_request(reads=reads))
    await until(lambda: len(client.reads) == 10)
    assert sorted(result.id for result in client.reads) == [100 + number for number in range(10)]
    nodes = {RangeResponse.FromString(result.body).header.member_id for result in client.reads}
    assert nodes == {2, 3}


@pytest.mark.parametrize(("reads_of_a_busy_client", "clients_known"), [(0, 5), (16, 4)])
async def test_nodes_learn_which_client_calls(
    autojump_clock: MockClock,
    setting: Setting,
    monkeypatch: pytest.MonkeyPatch,
    reads_of_a_busy_client: int,
    clients_known: int,
) -> None:
    """So that a busy client does not starve the others at the node. Clients with few reads count as one."""
    monkeypatch.setattr("proxyd.routing.unary_reads.BUSY_CALLS", reads_of_a_busy_client)
    request = RangeRequest(key=b"k").SerializeToString()
    clients = [FakeClient(setting) for _ in range(3)]
    for number, client in enumerate(clients):
        await client.stream.send(encode_request(reads=[Read(id=number, request=request)] * 2))
        await until(lambda client=client: len(client.reads) == 2)
    for peer in ("ipv4:127.0.0.1:1", "ipv4:127.0.0.1:2"):
        await setting.get(b"k", peer=peer)
    clients = [read.client for node in setting.cluster.nodes.values() for read in node.reads]
    assert len(clients) == 8
    assert len(set(clients)) == clients_known


@pytest.mark.slow
async def test_a_busy_client_leaves_capacity_at_the_nodes(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "MAX_STREAM_READS", 10)
    for node in setting.cluster.nodes.values():
        node.deaf = True
    client = FakeClient(setting)
    request = RangeRequest(key=b"k").SerializeToString()
    await client.stream.send(encode_request(reads=[Read(id=number, request=request) for number in range(25)]))
    await wait_all_tasks_blocked()
    assert sum(len(link._pipeline) for link in setting.proxy.endpoints.links.values()) == 10
    for node in setting.cluster.nodes.values():
        node.deaf = False
    await until(lambda: len(client.reads) == 25)


async def test_serializable_reads_of_a_stream_stay_and_never_go_back(
    autojump_clock: MockClock, client: FakeClient
) -> None:
    """Hazard 40."""
    request = RangeRequest(key=b"k", serializable=True).SerializeToString()
    client.setting.cluster.revision = 33
    for number in range(5):
        await client.stream.send(encode_request(reads=[Read(id=number, request=request)]))
        await until(lambda number=number: len(client.reads) == number + 1)
    nodes = {RangeResponse.FromString(result.body).header.member_id for result in client.reads}
    assert len(nodes) == 1
    client.setting.cluster.nodes[nodes.pop()].kill()
    await client.stream.send(encode_request(reads=[Read(id=9, request=request)]))
    await until(lambda: len(client.reads) == 6)
    member_id = RangeResponse.FromString(client.reads[-1].body).header.member_id
    assert client.setting.cluster.nodes[member_id].reads[-1].min_revision == 33


async def test_serializable_reads_of_a_stream_show_its_writes(
    autojump_clock: MockClock, client: FakeClient
) -> None:
    """As they do where a client stays at one node of etcd."""
    session = await client.register()
    await client.send(session, put(1), put(2))
    await until(lambda: len(client.results) == 2)
    written = PutResponse.FromString(client.results[-1].body).header.revision
    assert written > 1
    request = RangeRequest(key=b"k", serializable=True).SerializeToString()
    await client.stream.send(encode_request(reads=[Read(id=1, request=request)]))
    await until(lambda: client.reads)
    member_id = RangeResponse.FromString(client.reads[-1].body).header.member_id
    assert client.setting.cluster.nodes[member_id].reads[-1].min_revision == written


async def test_one_clients_excess_holds_up_that_client_alone(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Back-pressure, hazard 95: a stream with too much in flight is not read until some of it is answered."""
    monkeypatch.setattr("proxyd.services.relay.IN_FLIGHT_PER_STREAM_MAX", 2)
    greedy, modest = FakeClient(setting), FakeClient(setting)
    session, other_session = await greedy.register(), await modest.register()
    cluster = setting.cluster
    cluster.refusal = lambda session, command: None
    cluster.nodes[1].deaf = True
    for sequence in range(1, 7):
        await greedy.send(session, put(sequence))
    await wait_all_tasks_blocked()
    assert len(setting.proxy.anonymous.leader_link.pipeline) == 2
    await modest.send(other_session, put(1))
    await wait_all_tasks_blocked()
    assert len(setting.proxy.anonymous.leader_link.pipeline) == 3
    cluster.nodes[1].deaf = False
    cluster.nodes[1].break_sessions()
    await until(lambda: len(greedy.results) == 6 and len(modest.results) == 1)


@pytest.mark.parametrize("batches_of_one", [False, True])
async def test_one_message_of_very_many_commands_is_taken_piece_by_piece(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch, batches_of_one: bool
) -> None:
    """Hazard 95: in one batch or in many, it does not take all the capacity, nor hold up the others."""
    monkeypatch.setattr("proxyd.services.relay.IN_FLIGHT_PER_STREAM_MAX", 8)
    monkeypatch.setattr("raftd.serving.frontend.session_stream.COMMANDS_AT_ONCE", 4)
    client = FakeClient(setting)  # a stream reads the limits when it opens
    session, node = await client.register(), client.setting.cluster.nodes[1]
    puts = [put(sequence) for sequence in range(1, 31)]
    together = [[each] for each in puts] if batches_of_one else [puts]
    node.deaf = True
    await client.stream.send(encode_request([Batch.of(session, 1, commands) for commands in together]))
    await wait_all_tasks_blocked()
    assert len(client.setting.proxy.anonymous.leader_link.pipeline) == 8
    node.deaf = False
    node.break_sessions()
    await until(lambda: len(client.results) == 30)


async def test_a_blocked_stream_resumes_when_its_session_advances_elsewhere(
    autojump_clock: MockClock, setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the proxy would never read that the old stream has ended."""
    monkeypatch.setattr("proxyd.services.relay.IN_FLIGHT_PER_STREAM_MAX", 2)
    before = FakeClient(setting)
    session = await before.register()
    setting.cluster.nodes[1].deaf = True
    await before.send(session, put(1), put(2))
    await before.send(session, put(3))
    await wait_all_tasks_blocked()
    before.stream.close_sending()
    await wait_all_tasks_blocked()
    assert not before.handler.done.is_set()
    after = FakeClient(setting)
    await after.send(session, put(1), put(2))
    await before.handler.done.wait()
    # The old stream's remaining requests are ignored, and its end affects nothing else.
    assert len(setting.proxy.anonymous.leader_link.pipeline) == 2
    setting.cluster.nodes[1].deaf = False
    setting.cluster.nodes[1].break_sessions()
    await until(lambda: len(after.results) == 2)
    assert not before.results


async def test_a_full_pipeline_refuses(autojump_clock: MockClock, client: FakeClient) -> None:
    """Hazard 95: surely not done."""
    client.setting.proxy.admission.lanes.large.try_enter = lambda ticket: True
    session = await client.register()
    client.setting.cluster.nodes[1].deaf = True
    pipeline = client.setting.proxy.anonymous.leader_link.pipeline
    count = SERVER_LIMITS.bytes_max // REQUEST_BYTES_MAX
    for sequence in range(1, count + 2):
        big = Command(sequence=sequence, kind=Kind.PUT, request=bytes(REQUEST_BYTES_MAX))
        await client.send(session, big)
    await until(lambda: client.results)
    assert len(pipeline) == count
    (refused,) = client.results
    assert (refused.sequence, refused.code, refused.text) == (count + 1, *errors.TOO_MANY_REQUESTS)
    assert refused.outcome == Outcome.NOT_DONE


async def test_what_is_too_large_is_refused_and_holds_up_nothing(
    autojump_clock: MockClock, client: FakeClient
) -> None:
    """Hazard 90: in one message with others it would end the stream to the node, and each one after that."""
    session = await client.register()
    large = bytes(REQUEST_BYTES_MAX + 1)
    batch = Batch.of(session, 1, [Command(1, Kind.PUT, large), put(2)])
    reads = [Read(id=1, request=large), Read(id=2, request=RangeRequest(key=b"k").SerializeToString())]
    await client.stream.send(encode_request(batches=[batch], reads=reads))
    await until(lambda: len(client.results) == 2 and len(client.reads) == 2)
    refused, done = sorted(client.results, key=lambda result: result.sequence)
    assert (refused.sequence, refused.code, refused.text) == (1, *errors.REQUEST_TOO_LARGE)
    assert refused.outcome == Outcome.NOT_DONE
    assert (done.sequence, done.code) == (2, errors.OK)
    not_read, read = sorted(client.reads, key=lambda result: result.id)
    assert (not_read.code, not_read.text) == errors.REQUEST_TOO_LARGE
    assert read.code == errors.OK


async def test_draining_answers_what_was_taken_and_ends_the_stream(
    autojump_clock: MockClock, client: FakeClient
) -> None:
    session = await client.register()
    client.setting.cluster.nodes[1].deaf = True
    await client.send(session, put(1))
    await wait_all_tasks_blocked()
    drained = client.setting.start(client.setting.proxy.anonymous.relay.drain)
    await wait_all_tasks_blocked()
    assert not drained.done.is_set()
    client.setting.cluster.nodes[1].deaf = False
    client.setting.cluster.nodes[1].break_sessions()
    await drained.wait()
    await client.handler.wait()
    assert [result.sequence for result in client.results] == [1]
    late = FakeClient(client.setting)
    with pytest.raises(Status) as raised:
        await late.handler.wait()
    assert (raised.value.code, raised.value.text) == errors.STOPPED
