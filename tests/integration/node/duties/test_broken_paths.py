"""What operators and clients see of broken paths. `tests/full_stack/test_service.py` draws the
faults."""

import pytest
import trio

from clientctl.client import Client
from clientctl.tools.doctor.broken_paths import fetch_status_with_paths
from clientctl.tools.doctor.cluster import diagnose
from raftd.duties.health.check import HealthCheck
from raftd.node.health import HealthCondition
from raftd.peers import links
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.metadata import MIN_REVISION, RELAY_COMMANDS
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.messages import Kind
from raftd.shared.session.pipeline import Pipeline
from raftd.shared.session.session import Session
from raftd.shared.tasks.future import result_of
from raftd.shared.transport.client import path_probe
from tests.support.http import get
from tests.support.methods import KV
from tests.support.nodes.serving import serving
from tests.support.waiting import BOUND_S, until

LOSES_LARGE = "loses large messages, but not small ones, on its path to"


@pytest.mark.parametrize(
    ("passes_bytes", "accepts_tcp", "problem"),
    [(1400, True, LOSES_LARGE), (-1, True, LOSES_LARGE), (-1, False, "cannot connect to")],
    ids=["large calls", "TLS handshakes", "connections"],
)
async def test_doctor_names_a_broken_path(tmp_path, monkeypatch, passes_bytes, accepts_tcp, problem):
    async with serving(tmp_path, 3) as members:
        source, target = await members.followers()
        ends, echo = (str(source.node.node_id), str(target.node.node_id)), links._echo

        async def lossy(metadata, channel, padding):
            if (metadata["raftd-sender"], metadata["raftd-receiver"]) == ends and len(padding) > passes_bytes:
                raise Status(errors.UNAVAILABLE, "the connection was lost")
            return await echo(metadata, channel, padding)

        async def accepts(address):
            return accepts_tcp

        monkeypatch.setattr(links, "_echo", lossy)
        monkeypatch.setattr(path_probe, "_accepts", accepts)
        async with Client([source.address]) as client:
            found = await fetch_status_with_paths(client)
        (line,) = [
            it for it in diagnose(found, expects_backup=False).problems if "peer port of" in it.problem
        ]
        address = target.configuration.peer_urls[0].removeprefix("http://")
        assert line.subject == source.configuration.name
        assert line.problem == f"{problem} the peer port of {target.configuration.name}, {address}"


async def test_a_member_with_a_broken_path_is_not_ready_even_if_it_must_stay(tmp_path, monkeypatch):
    async with serving(tmp_path, 1) as members:
        only = await members.leader()
        monkeypatch.setattr(HealthCheck, "_judge", lambda _: True)
        await until(lambda: only.node.health.is_stalled)
        ready = await get(only.address, "/readyz")
        assert (ready.status, HealthCondition.BROKEN_PATH.value in ready.text) == (503, True)


async def test_a_follower_relays_a_session_with_its_own_header(tmp_path):
    async with serving(tmp_path, 3) as members:
        follower, _ = await members.followers()
        await follower.put(b"k", b"old")  # it is now connected to the leader
        pipeline = Pipeline()
        session, put = Session(pipeline), rpc_pb2.PutRequest(key=b"k", value=b"v").SerializeToString()
        opened = follower.channel.stream(SESSION_STREAM, metadata={RELAY_COMMANDS: "true"})
        async with opened as stream, trio.open_nursery() as nursery:
            nursery.start_soon(pipeline.run)
            nursery.start_soon(pipeline.drive, stream)
            deadline = trio.current_time() + BOUND_S
            result = await result_of(lambda finish: session.begin(Kind.PUT, put, deadline, finish))
            nursery.cancel_scope.cancel()
        header = rpc_pb2.PutResponse.FromString(result.body).header
        assert (result.code, header.member_id, header.revision) == (errors.OK, follower.node.node_id, 3)
        # The client of a session names the revision that it has seen, which may not be applied yet.
        read = rpc_pb2.RangeRequest(key=b"k", serializable=True)
        reply = await follower.channel.unary(KV["Range"], read, timeout=BOUND_S, metadata={MIN_REVISION: "3"})
        assert reply.kvs[0].value == b"v"
