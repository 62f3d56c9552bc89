"""Defragmentation returns the disk space of deleted data, one node at a time."""

import weakref
from pathlib import Path

import pytest
import trio

from raftd import config
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from tests.support.methods import KV
from tests.support.nodes.serving import Member, serving
from tests.support.nodes.space import size
from tests.support.waiting import BOUND_S, until

EVERYTHING = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
DEFRAGMENT = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Defragment"]


@pytest.fixture(autouse=True)
def small_gain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", 1 << 20)
    monkeypatch.setattr(config, "PEERS_STABLE_S", 0.5)


async def until_restarted(member: Member, server: object) -> None:
    with trio.fail_after(BOUND_S):
        await until(lambda: member.server is not server and member.node.is_running)


@pytest.mark.sample("1")
@pytest.mark.parametrize("count", [1, 3])
async def test_the_file_shrinks_and_nothing_is_lost(tmp_path: Path, count: int) -> None:
    async with serving(tmp_path, count) as members:
        leader = await members.leader()
        for number in range(40):
            await leader.put(b"large%d" % number, bytes(200_000))
        await leader.put(b"small", b"value")
        for member in members.all:
            await member.flush_tables()
        await leader.call(KV["DeleteRange"], rpc_pb2.DeleteRangeRequest(key=b"large", range_end=b"largf"))
        await leader.call(KV["Compact"], rpc_pb2.CompactionRequest(revision=43, physical=True))
        for member in members.all:
            before, server = size(member), member.server
            await member.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
            await until_restarted(member, server)
            assert size(member) < before / 4
            assert await member.get(b"small") == b"value"
            await member.put(b"more", b"value")


@pytest.mark.slow
async def test_a_restart_frees_the_previous_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", -(1 << 40))
    async with serving(tmp_path, 3) as members:
        await members.leader()
        member = (await members.followers())[0]
        await member.put(b"key", b"value")
        previous = weakref.ref(member.server.core.store)
        await member.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
        await until(lambda: member.server.core.store is not previous())
        assert previous() is None


async def test_a_node_with_little_to_gain_does_not_restart(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (alone,) = members.all
        server = alone.server
        await alone.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
        await alone.put(b"key", b"value")
        assert alone.server is server


async def test_a_node_does_not_restart_while_another_one_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log may be trimmed meanwhile."""
    monkeypatch.setattr("raftd.snapshots.defragmenter.PEERS_WAIT_S", 0.1)
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", -(1 << 40))
    async with serving(tmp_path, 3) as members:
        leader = await members.leader()
        links = leader.server.core.links
        first, second = links.connected()
        monkeypatch.setattr(links, "connected", lambda: {first: True, second: False})
        with pytest.raises(Status) as refused:
            await leader.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
        assert refused.value.code == errors.FAILED_PRECONDITION
        assert not leader.server.core.store.trimming._pins


async def test_defragmenting_is_refused_while_a_snapshot_is_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both write the same file."""
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", -(1 << 40))
    async with serving(tmp_path, 1) as members:
        (alone,) = members.all
        async with alone.server.duties.fetcher.writing:
            with pytest.raises(Status, match="is already replacing its data"):
                await alone.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())


async def test_a_node_waits_only_for_members_that_may_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(config, "DEFRAGMENT_GAIN_BYTES", -(1 << 40))
    monkeypatch.setattr(config, "PEERS_STABLE_S", 10 * BOUND_S)
    async with serving(tmp_path, 3) as members:
        await members.leader()
        first, second = await members.followers()
        await until(lambda: all(first.server.core.links.connected().values()))
        async with second.server.duties.fetcher.writing:
            with monkeypatch.context() as impatient:
                impatient.setattr("raftd.snapshots.defragmenter.PEERS_WAIT_S", 0.3)
                with pytest.raises(Status, match="another member is unavailable"):
                    await first.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
        await first.call(DEFRAGMENT, rpc_pb2.DefragmentRequest())
