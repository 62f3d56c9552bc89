"""A record that the disk has corrupted is not served: the node fetches all data from the others by itself."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import lmdb
import pytest
import trio

from raftd.core.messages import AppendEntries, Heartbeat
from raftd.lifecycle.repair import table_damage_in
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.peer_pb2 import MemberChange
from raftd.store import CorruptRecord, Fenced, MemberRole
from tests.support.nodes.calls import read_until_served
from tests.support.nodes.corruption import damage
from tests.support.nodes.serving import Member, Members, serving
from tests.support.waiting import BOUND_S, until

MOVE_LEADER = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["MoveLeader"]
Harm = Callable[[Path], None]


def lose(record: bytes) -> None: ...


def change_row(directory: Path, key: bytes, change: Callable[[bytes], bytes | None]) -> None:
    """Change a key's row in the table `keys`, bypassing raftd."""
    with lmdb.open(str(directory / "data.mdb"), subdir=False, max_dbs=32, lib_version=0) as database:
        handle = database.open_db(b"keys", create=False)
        with database.begin(write=True) as transaction, transaction.cursor(handle) as cursor:
            row_key, record = next((row_key, record) for row_key, record in cursor if key in row_key)
            if (changed := change(record)) is None:
                transaction.delete(row_key, db=handle)
            else:
                transaction.put(row_key, changed, db=handle)


@pytest.mark.sample("damage")
@pytest.mark.parametrize("harm", [damage, lose])
async def test_a_node_repairs_itself(tmp_path: Path, harm: Callable[[bytes], bytes | None]) -> None:
    """Also when a record is missing, which only the next start notices."""
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        for number in range(20):
            await follower.put(b"key%d" % number, b"value%d" % number)
        assert await follower.get(b"key19")  # a follower may get its entries after the reply
        await follower.stop()
        change_row(follower.configuration.directory, b"key7", harm)
        members.start(follower)
        assert await read_until_served(follower, b"key7") == b"value7"
        await follower.put(b"key7", b"new")
        assert await read_until_served(follower, b"key7") == b"new"


@pytest.mark.slow
async def test_damage_at_two_of_three_members_stops_nobody(tmp_path: Path) -> None:
    """They vote on until they have the leader's data."""
    async with serving(tmp_path, 3) as members:
        harmed = await members.followers()
        await harmed[0].put(b"key", b"value")
        for member in harmed:
            assert await member.get(b"key") == b"value"
            await member.stop()
            change_row(member.configuration.directory, b"key", damage)
            members.start(member)
            await member.process.is_ready.wait()
        leader = next(member for member in members.all if member not in harmed)
        while not leader.node.is_leader:
            request = rpc_pb2.MoveLeaderRequest(targetID=leader.node.raft.node_id)
            with suppress(Status):
                await (await members.leader()).call(MOVE_LEADER, request)
        servers = [member.server for member in harmed]
        for member in harmed:
            with pytest.raises(Status, match="the data of this node differ"):
                await member.get(b"key", serializable=True)
        await leader.put(b"other", b"value")
        for member, before in zip(harmed, servers, strict=True):
            await until(lambda member=member, before=before: member.server is not before)
            assert await read_until_served(member, b"key") == b"value"


@pytest.mark.slow
async def test_a_lone_node_has_nobody_to_ask(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        (alone,) = members.all
        await alone.put(b"key", b"value")
        await alone.stop()
        change_row(alone.configuration.directory, b"key", damage)
        alone.may_be_refused = True
        members.start(alone)
        with trio.fail_after(BOUND_S):
            while not alone.ended.is_set():
                with suppress(Status):
                    await alone.get(b"key", serializable=True, timeout=5.0)
                await trio.lowlevel.checkpoint()
        assert "corrupt data: table keys" in alone.refusal.text


@pytest.mark.slow
async def test_a_member_that_lost_acknowledged_entries_rejoins_as_a_new_member(tmp_path: Path) -> None:
    """Its directory is an older copy, such as a machine image, so it lacks entries that the leader knows it
    acknowledged."""
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        await follower.put(b"key", b"value")
        server, node_id = follower.server, follower.node.raft.node_id
        with trio.fail_after(BOUND_S):
            while follower.server is server:
                raft = follower.node.raft
                if raft.leader is not None:
                    follower.node.receive(raft.leader, [Heartbeat(raft.term, raft.last_index + 100, 1)])
                with trio.move_on_after(0.01):
                    await follower.ended.wait()
        await until_rejoined(members, follower, node_id)
        assert await read_until_served(follower, b"key") == b"value"


@pytest.mark.slow
async def test_an_older_copy_is_refused_by_the_next_leader_too(tmp_path: Path) -> None:
    """The one that has counted on this member may be gone when it comes back."""
    async with serving(tmp_path, 3) as members:
        follower, other = await members.followers()
        directory, node_id = follower.configuration.directory, follower.node.raft.node_id
        await follower.stop()
        shutil.copytree(directory, tmp_path / "image")
        members.start(follower)
        await follower.process.is_ready.wait()
        await follower.put(b"key", b"value")
        index = (await members.leader()).node.raft.commit_index
        await until(lambda: other.node.raft.known_log_end(node_id) >= index)
        await follower.stop()
        shutil.rmtree(directory)
        shutil.copytree(tmp_path / "image", directory)
        (await members.leader()).node.transfer_leadership(other.node.raft.node_id)
        await until(lambda: other.node.is_leader)
        members.start(follower)
        await follower.process.is_ready.wait()
        await until_rejoined(members, follower, node_id)
        assert await read_until_served(follower, b"key") == b"value"


async def test_the_only_member_with_the_newest_data_keeps_them(tmp_path: Path) -> None:
    """The others are a majority with older copies. Their leader has another entry where this one has a
    committed one."""
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        await follower.put(b"key", b"value")
        raft = follower.node.raft
        assert raft.leader is not None
        follower.may_be_refused = True
        follower.node.receive(
            raft.leader, [AppendEntries(raft.term, raft.commit_index, raft.term - 1, 0, ())]
        )
        with trio.fail_after(BOUND_S):
            await follower.ended.wait()
        assert follower.refusal is not None
        assert "Nothing has been deleted" in follower.refusal.text
        assert not any("anew" in said for said in follower.process.told)
        assert (follower.configuration.directory / "data.mdb").exists()


async def until_rejoined(members: Members, member: Member, former_id: int) -> None:
    """Wait until the node is another member, with its old name, which votes."""
    name = member.configuration.name

    def votes() -> bool:
        found = [it for it in member.server.membership.members if it.name == name]
        return [it.role for it in found] == [MemberRole.VOTER] and found[0].id != former_id

    await until(votes)
    (await members.leader()).server.membership.cluster.removed.index(former_id)


def change_log(table: bytes, key: bytes | None, harm: Callable[[bytes], bytes | None]) -> Harm:
    """Without a key the last record is changed."""

    def change(directory: Path) -> None:
        with lmdb.open(str(directory / "log.mdb"), subdir=False, max_dbs=32, lib_version=0) as database:
            handle = database.open_db(table, create=False)
            with database.begin(write=True) as transaction:
                with transaction.cursor(handle) as cursor:
                    assert cursor.set_key(key) if key else cursor.last()
                    row_key, record = cursor.item()
                if (changed := harm(record)) is None:
                    transaction.delete(row_key, db=handle)
                else:
                    transaction.put(row_key, changed, db=handle)

    return change


def cut(file: str) -> Harm:
    return lambda directory: os.truncate(directory / file, 8192)


def remove(*files: str) -> Harm:
    def change(directory: Path) -> None:
        for file in files:
            (directory / file).unlink()

    return change


@pytest.mark.parametrize(
    "harm",
    [
        pytest.param(change_log(b"log", None, damage), id="an entry"),
        pytest.param(change_log(b"log", None, lose), id="a lost entry"),
        pytest.param(change_log(b"meta", b"hard_state", damage), id="the vote"),
        pytest.param(change_log(b"meta", b"identity", damage), id="the identity"),
        pytest.param(cut("log.mdb"), id="a short log"),
        pytest.param(cut("data.mdb"), id="short tables"),
        pytest.param(remove("log.mdb"), id="no log"),
        pytest.param(
            remove("log.mdb", "log.mdb-size", "log.journal", "log.journal-size"), id="no log at all"
        ),
        pytest.param(remove("data.mdb"), id="no tables"),
        pytest.param(remove("log.journal"), id="no journal"),
    ],
)
@pytest.mark.slow
async def test_a_node_without_its_log_rejoins_as_a_new_member(tmp_path: Path, harm: Harm) -> None:
    """Hazard 77. It must not vote under its id again: it may have voted, or acknowledged an entry, and not
    know it."""
    async with serving(tmp_path, 3) as members:
        follower = (await members.followers())[0]
        for number in range(20):
            await follower.put(b"key%d" % number, b"value%d" % number)
        node_id = follower.node.raft.node_id
        await follower.stop()
        harm(follower.configuration.directory)
        members.start(follower)
        await until_rejoined(members, follower, node_id)
        assert await read_until_served(follower, b"key7") == b"value7"
        await follower.put(b"key7", b"new")
        # Its configuration still says that it forms a new cluster.
        await follower.stop()
        members.start(follower)
        await follower.process.is_ready.wait()
        assert await follower.get(b"key7") == b"new"


async def test_a_member_is_not_replaced_while_its_node_runs(tmp_path: Path) -> None:
    """Another node may have been given its name accidentally. A member is not replaced either while the
    others are not a majority."""
    async with serving(tmp_path, 3) as members:
        leader, (one, other) = await members.leader(), await members.followers()
        request = MemberChange(action=MemberChange.REPLACE, name=one.configuration.name)
        request.peer_urls.extend(one.configuration.peer_urls)
        with pytest.raises(Status, match="only one node may have this name"):
            await leader.server.duties.changes.execute(request, trio.current_time() + BOUND_S)
        await one.stop()
        request.id = 5
        with pytest.raises(Status, match="nothing has been deleted"):
            await leader.server.duties.changes.execute(request, trio.current_time() + BOUND_S)
        assert len(other.node.raft.voters) == 3


def test_only_damaged_tables_are_replaced() -> None:
    """The log has what this member has acknowledged."""
    table, log = (
        CorruptRecord("keys", "00", "its checksum does not match"),
        CorruptRecord("log", 7, "it is missing"),
    )
    assert table_damage_in(ExceptionGroup("", [table, ExceptionGroup("", [table])])) is table
    for other in (log, Fenced("the disk"), ValueError()):
        assert table_damage_in(other) is None
        assert table_damage_in(ExceptionGroup("", [table, other])) is None
