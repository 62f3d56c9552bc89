"""Data directories of earlier releases open with all their data, and stay usable.

`tests/releases` has the three nodes' directories of each release that changed a format, named by its commit.
Those of b274d73 have trimmed logs. One member has replaced another one and began with a snapshot: the entry
that names the members is gone from its log (hazard 55)."""

import hashlib
from pathlib import Path
from typing import NamedTuple

import bcrypt
import pytest

from raftd.duties.compactor import Compactor
from raftd.kv import TABLES, StateMachine
from raftd.kv.auth.policy import Access
from raftd.kv.schema.key_encoding import LINKS
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.migration import upgrade_step
from raftd.kv.schema.payload_codec import decode_payload
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.store import Store
from raftd.store.bulk_load import rewrite
from tests.integration.node.harness import flush, nodes_of, submit
from tests.support.archives import unpack
from tests.support.waiting import until

RELEASES = Path(__file__).parents[3] / "releases"


class Content(NamedTuple):
    """`stored` has, by revision, the number of keys and the digest of all that etcd's API shows of them."""

    stored: dict[int, tuple[int, str]]
    compacted: int
    lease: int
    leased: list[bytes]
    has_users: bool = False


FIRST = Content({250: (100, "a0ded1b5fe1022ad"), 326: (89, "83ee559315a748b4")}, 200, 4242, [b"leased"])
LEASED = [b"leased/%d" % number for number in range(5)]
CONTENTS = {
    **dict.fromkeys(("899ffae", "060f054", "b274d73"), FIRST),
    "bb10b04": Content({192: (60, "5afdeb330f0d99e0"), 233: (62, "1e1dfb5e8bccdf7b")}, 172, 777, LEASED),
    **dict.fromkeys(
        (
            "490e3d1",
            "7c876be1",
            "c13b7514",
            "ec6bc2ec",
            "bd962956",
            "129ee3a3",
            "bc946fcd",
            "815443fa",
            "d6846621",
            "4172837c",
            "c6501ba4",
            "3ceb9a83",
            "6f72f750",
            "43c3d62c",
        ),
        Content({193: (61, "5b2fe47bf7897443"), 234: (63, "b76e75ca0e857580")}, 173, 777, LEASED, True),
    ),
}


def stored(store, revision):
    """The number of keys at a revision, and their digest."""
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
    with store.read() as reader:
        reply = b"".join(StateMachine().range(reader, request))
        kvs = rpc_pb2.RangeResponse.FromString(reply).kvs
    digest = hashlib.sha256()
    for kv in kvs:
        fields = (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
        digest.update(repr(fields).encode())
    return len(kvs), digest.hexdigest()[:16]


@pytest.mark.sample("43c3d62c", "899ffae")
@pytest.mark.parametrize("release", CONTENTS)
async def test_a_cluster_continues_with_the_data_of_an_earlier_release(tmp_path, release, autojump_clock):
    content, last = CONTENTS[release], max(CONTENTS[release].stored)
    unpack(RELEASES / f"{release}.tar.xz", tmp_path)
    opened = [Store.open(directory, tables=TABLES) for directory in sorted((tmp_path / "cluster").glob("n?"))]
    for store in opened:
        rewrite(store, upgrade_step)
    async with nodes_of(opened) as nodes:
        leader = await nodes.leader()
        await until(lambda: all(node.revision >= last for node in nodes.all))
        await flush(*nodes.all)
        for store in opened:
            assert {revision: stored(store, revision) for revision in content.stored} == content.stored
            with store.read() as reader:
                request = rpc_pb2.LeaseTimeToLiveRequest(ID=content.lease, keys=True)
                lease = StateMachine().lease_time_to_live(reader, request)
            assert list(lease.keys) == content.leased
        assert {node.tables.compacted_revision for node in nodes.all} == {content.compacted}
        if content.has_users:
            for policy in (node.policy for node in nodes.all):
                assert policy.is_root("root")
                assert bcrypt.checkpw(b"old-ann", policy.users["ann"].password)
                assert policy.permits("ann", Access.READ, b"user/", b"user0")
                assert not policy.permits("ann", Access.WRITE, b"user/000")
        put = rpc_pb2.PutRequest(key=b"new", value=b"value").SerializeToString()
        ((result,),) = [await submit(leader, Kind.PUT, put)]
        assert rpc_pb2.PutResponse.FromString(result.body).header.revision == leader.revision > last


async def test_evaluated_writes_of_an_earlier_release_are_applied(tmp_path, autojump_clock):
    """The nodes were killed while their tables lacked most of what the log has: puts, deletes and
    transactions as the leader had evaluated them."""
    unpack(RELEASES / "fe33a1d.tar.xz", tmp_path)
    opened = [Store.open(directory, tables=TABLES) for directory in sorted((tmp_path / "cluster").glob("n?"))]
    for store in opened:
        _, entries = store.load_entries(store.state.applied_index + 1, 1 << 20)
        assert sum(bool(decode_payload(it.payload).write_sets) for it in entries if it.payload) > 100
    async with nodes_of(opened) as nodes:
        await nodes.leader()
        await until(lambda: all(node.revision >= 225 for node in nodes.all))
        await flush(*nodes.all)
        assert {stored(store, 225) for store in opened} == {(39, "5fcc3b1b061fc27f")}


@pytest.mark.parametrize(
    ("release", "deleted", "again"),
    [
        ("1ea6a65", range(50, 250), set()),
        ("5c272bf", range(50, 250), {55, 200}),
        ("00d4e80", range(51, 250, 2), {55, 201}),  # those of a lease
    ],
)
def test_an_unfinished_deletion_resumes(tmp_path, release, deleted, again):
    """Some of 300 keys were deleted at revision 5, and some of these are gone from the tables. Then some were
    put again."""
    unpack(RELEASES / f"{release}.tar.xz", tmp_path)
    machine = StateMachine()

    def keys(reader, revision):
        request = rpc_pb2.RangeRequest(key=b"k", range_end=b"l", revision=revision, keys_only=True)
        reply = rpc_pb2.RangeResponse.FromString(b"".join(machine.range(reader, request)))
        return [kv.key for kv in reply.kvs]

    every = [b"k%03d" % number for number in range(300)]
    left = [key for number, key in enumerate(every) if number not in deleted or number in again]
    sums = set()
    with Store.open(tmp_path / "cluster/n1", tables=TABLES) as store:
        with store.read() as reader:
            assert len(left) + 1 < reader.count("keys") < 300
        for _ in range(2):
            with store.read() as reader:
                assert keys(reader, 4) == every
                assert keys(reader, 0) == left
                sums.add(machine.hash_kv(reader, rpc_pb2.HashKVRequest()).hash)
            rewrite(store, lambda transaction: int(machine.background_step(transaction)))
        with store.read() as reader:
            assert reader.count("keys") == len(left) + 1
    assert len(sums) == 1


async def test_users_and_their_commands_are_there_again(tmp_path, autojump_clock):
    """The node was killed while its log had commands of a user that the tables lacked."""
    unpack(RELEASES / "a260ad9.tar.xz", tmp_path)
    store = Store.open(tmp_path / "cluster/n1", tables=TABLES)
    _, entries = store.load_entries(store.state.applied_index + 1, 1 << 20)
    assert "ann" in {user for it in entries if it.payload for user in decode_payload(it.payload).users}
    async with nodes_of([store]) as nodes:
        leader = await nodes.leader()
        await until(lambda: leader.tables.applied_revision >= 25)
        await flush(leader)
        assert leader.policy.enabled
        assert leader.policy.permits("ann", Access.READ, b"a/", b"a0")
        assert not leader.policy.permits("ann", Access.READ, b"b")
        with store.read() as reader:
            machine, request = StateMachine(), rpc_pb2.RangeRequest(key=b"a/", range_end=b"a0")
            reply = rpc_pb2.RangeResponse.FromString(b"".join(machine.range(reader, request, user="ann")))
            assert reply.count == 12
            with pytest.raises(Status):
                machine.range(reader, request, user="")


async def test_commands_of_users_with_a_token_key_are_there_again(tmp_path, autojump_clock):
    """The node was killed while its log had entries of payload 8 that the tables lacked."""
    unpack(RELEASES / "7c876be1-tokens.tar.xz", tmp_path)
    store = Store.open(tmp_path / "cluster/n1", tables=TABLES)
    _, entries = store.load_entries(store.state.applied_index + 1, 1 << 20)
    assert 8 in {it.payload[1] for it in entries if it.payload}
    async with nodes_of([store]) as nodes:
        leader = await nodes.leader()
        await until(lambda: leader.tables.applied_revision >= 10)
        await flush(leader)
        with store.read() as reader:
            reply = StateMachine().range(reader, rpc_pb2.RangeRequest(key=b"/ann/k"), user="ann")
        assert rpc_pb2.RangeResponse.FromString(b"".join(reply)).kvs[0].value == b"4"


@pytest.mark.parametrize(("archive", "links"), [("d6846621-links", 301), ("pruned-links", 2)])
async def test_the_links_that_an_earlier_release_has_left_are_swept(tmp_path, autojump_clock, archive, links):
    """Of 300 long keys, all but one were deleted and compacted. The second archive is already swept."""
    unpack(RELEASES / f"{archive}.tar.xz", tmp_path)
    store = Store.open(tmp_path / "n1", tables=TABLES)
    before = stored(store, 0)
    assert (before[0], store.row_count(LINKS)) == (2, links)
    async with nodes_of([store]) as nodes:
        nodes.start_soon(Compactor(nodes.all[0], None).run)
        await nodes.leader()
        await until(lambda: store.row_count(LINKS) == 2)
        assert stored(store, 0) == before
