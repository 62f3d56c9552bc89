"""The history of keys, and rolling them back, at a node, a proxy and an etcd."""

import math
import re
from contextlib import asynccontextmanager
from itertools import batched

import pytest
import trio

from clientctl import Client
from clientctl.config import HISTORY_CHANGES
from clientctl.errors import NotDone
from clientctl.history import Change, deletion, differences, history, take_back
from clientctl.requests import put_request
from clientctl.undelete import take_back_part
from raftd.shared.pb.rpc_pb2 import StatusResponse
from tests.support.nodes.via import BEHIND, a_server
from tests.support.processes.real_etcd import start_etcd, until_it_serves
from tests.support.processes.tools import run
from tests.support.waiting import BOUND_S

each_path = pytest.mark.parametrize(
    "via", ["node", "proxy", BEHIND, pytest.param("etcd", marks=pytest.mark.needs("etcd"))]
)


@asynccontextmanager
async def a_client(directory, via):
    if via != "etcd":
        async with a_server(directory, via) as (address, _), Client([address], timeout=BOUND_S) as client:
            yield client
        return
    process, address = start_etcd(directory)
    try:
        await until_it_serves(address)
        async with Client([address], timeout=BOUND_S) as client:
            yield client
    finally:
        process.kill()
        process.wait()


async def values(client):
    return {pair.key: pair.value for pair in (await client.get("", from_key=True)).kvs}


@each_path
async def test_the_changes_of_keys(tmp_path, via):
    async with a_client(tmp_path, via) as client:
        lease = (await client.lease_grant(1000)).ID
        await client.put("a/1", "one")
        await client.put("a/2", "two", lease=lease)
        await client.put("b", "other")
        await client.delete("a/", prefix=True)
        await client.put("a/1", "new")
        one = [Change(2, b"a/1", b"one", 1), Change(5, b"a/1", None), Change(6, b"a/1", b"new", 1)]
        found = await history(client, "a/1")
        assert ([*found.changes], found.revision, found.oldest_revision) == (one, 6, 1)
        found = await history(client, "a/", prefix=True)
        two = [Change(3, b"a/2", b"two", 1, lease), Change(5, b"a/2", None)]
        assert [*found.changes] == sorted([*one, *two], key=lambda it: (it.revision, it.key))
        assert found.newest_deletion == 5
        assert [*(await history(client, "a/", prefix=True, limit=1)).changes] == one[-1:]
        assert not (await history(client, "c")).changes
        await client.compact(4)
        found = await history(client, "a/1")
        assert ([*found.changes], found.oldest_revision) == (one, 4)  # the newest version stays
        await client.compact(6)
        assert [*(await history(client, "a/1")).changes] == one[-1:]
        assert not (await history(client, "a/2")).changes


@pytest.mark.sample("node")
@each_path
async def test_the_newest_changes_cost_no_replay_of_the_others(tmp_path, monkeypatch, via):
    async with a_client(tmp_path, via) as client:
        changes, starts, watch = [], [], client.watch
        for number in range(120):
            key = b"b" if number % 3 else b"a/%d" % number
            revision = (await client.put(key, "v")).header.revision
            changes += [] if number % 3 else [Change(revision, key, b"v", 1)]

        def recorded(*keys, start_revision, **options):
            starts.append(start_revision)
            return watch(*keys, start_revision=start_revision, **options)

        monkeypatch.setattr(client, "watch", recorded)
        assert (await history(client, "a/", prefix=True, limit=2)).changes == changes[-2:]
        assert min(starts) > revision - 20
        for oldest in (1, 60):
            await client.compact(oldest)
            for limit in (1, 7, 30, 100):
                found = await history(client, "a/", prefix=True, limit=limit)
                assert (found.changes, found.oldest_revision) == (changes[-limit:], oldest)
        revision = (await client.delete("a/", prefix=True)).header.revision
        starts.clear()
        assert len((await history(client, "a/", prefix=True, limit=40)).changes) == 40
        assert starts[-1] > revision - 20, "one revision has all of them"


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    ("version", "waits"),
    [("3.4.23", True), ("3.4.25", False), ("3.5.7", True), ("3.5.8", False), ("3.6.8", False)],
)
async def test_only_some_etcds_are_waited_for(tmp_path, monkeypatch, version, waits):
    """Those that may tell a watch too early that it has all."""
    async with a_client(tmp_path, "node") as client:
        await client.put("a", "v")

        async def status(endpoint, *, timeout):
            return StatusResponse(version=version)

        monkeypatch.setattr(client, "status", status)
        monkeypatch.setattr("clientctl.history.QUIET_S", 0.05 if waits else math.inf)
        began = trio.current_time()
        with trio.fail_after(BOUND_S):
            assert len((await history(client, "a")).changes) == 1
        assert trio.current_time() >= began + (0.05 if waits else 0)


@pytest.mark.sample("node")
@pytest.mark.parametrize("with_leased", [False, True])
@pytest.mark.parametrize("compare", [differences, deletion])
async def test_keys_with_a_lease_come_back_only_on_request(tmp_path, compare, with_leased):
    async with a_client(tmp_path, "node") as client:
        await client.put("a/lock", "", lease=(await client.lease_grant(600)).ID)
        await client.put("a/plain", "")
        revision = (await client.delete("a/", prefix=True)).header.revision - (compare is differences)
        lost = await compare(client, "a/", prefix=True, revision=revision, with_leased=with_leased)
        assert [each.key for each in lost.leased] == ([] if with_leased else [b"a/lock"])
        assert await take_back(client, lost)
        assert [*await values(client)] == ([b"a/lock", b"a/plain"] if with_leased else [b"a/plain"])


@pytest.mark.parametrize("count", [1, 64, 65, 200])
async def test_a_key_that_was_deleted_meanwhile_is_not_created_again(tmp_path, count):
    async with a_client(tmp_path, "node") as client:
        for value in "old", "new":
            for part in batched(range(count), 100, strict=False):
                written = await client.txn(success=[put_request(f"a/{number}", value) for number in part])
            if value == "old":
                revision = written.header.revision
        changed = await differences(client, "a/", prefix=True, revision=revision)
        await client.delete(changed.keys[-1].key)
        assert not await take_back(client, changed)
        assert await take_back_part(client, changed) == 1
        assert [*(await values(client)).values()] == [b"old"] * (count - 1)


@each_path
async def test_rollback(tmp_path, via):
    async with a_client(tmp_path, via) as client:
        for number in range(300):  # more than one transaction's operations
            await client.put(f"a/{number}", str(number))
        before = await values(client)
        await client.put("a/5", "changed")
        await client.delete("a/1", range_end="a/5")
        await client.put("a/new", "n")
        now = await values(client)
        lost = (await differences(client, "a/", prefix=True, revision=301)).deleted()
        assert {each.key for each in lost.keys} == before.keys() - now.keys()
        assert await take_back(client, lost)
        assert await values(client) == {**before, b"a/5": b"changed", b"a/new": b"n"}
        everything = await differences(client, "a/", prefix=True, revision=301)
        await client.put("a/5", "somebody else's")
        assert not await take_back(client, everything)
        assert (await values(client))[b"a/5"] == b"somebody else's"
        assert await take_back(client, await differences(client, "a/", prefix=True, revision=301))
        assert await values(client) == before
        assert not (await differences(client, "a/", prefix=True, revision=301)).keys


async def test_compacted_revisions_cannot_be_rolled_back_to(tmp_path):
    async with a_client(tmp_path, "node") as client:
        for value in ("1", "2", "3"):
            await client.put("a", value)
        await client.compact(3)
        with pytest.raises(NotDone, match="compacted"):
            await differences(client, "a", revision=2)


@pytest.mark.slow
async def test_the_command_line(tmp_path):
    async with a_server(tmp_path, "node") as (address, _):

        async def clientctl(*arguments):
            """Leaves out the list of deletions, which `test_undelete.py` checks, and the times."""
            with trio.fail_after(BOUND_S):
                status, lines = await run("clientctl", address, *arguments)
            lines = [re.sub(r"\t+(time unknown|[^\t]* UTC)$", "", line) for line in lines]
            return status, [line for line in lines if not line.startswith("revision ")]

        await clientctl("put", "a/1", "one\ttab")
        await clientctl("put", "a/2", "two")
        await clientctl("del", "a/", "--prefix")
        lines = ["4\tdelete\ta/2", "4\tdelete\ta/1", "3\tput\ta/2\ttwo", "2\tput\ta/1\tone\\ttab"]
        assert await clientctl("history", "a/", "--prefix") == (0, lines)
        assert await clientctl("history", "a/", "--prefix", "--limit=4") == (0, lines)
        status, (*shown, remark) = await clientctl("history", "a/", "--prefix", "--limit=3")
        assert (status, shown, "give a larger --limit" in remark) == (0, lines[:3], True)
        assert await clientctl("history", "b") == (1, [])
        status, (*shown, complaint) = await clientctl("undelete", "a/", "--prefix")
        assert (status, shown) == (2, ["put a/1", "put a/2"])
        assert "give --yes" in complaint
        told = ["put a/1", "put a/2", "restored 2 keys to their state at revision 3"]
        assert await clientctl("undelete", "a/", "--prefix", "--yes") == (0, told)
        assert await clientctl("get", "a/2") == (0, ["a/2", "two"])
        status, (complaint,) = await clientctl("undelete", "a/", "--prefix", "--yes")
        assert (status, "nothing to restore from revision 3" in complaint) == (1, True)
        status, (complaint,) = await clientctl("undelete", "b")
        assert (status, "nothing was deleted" in complaint) == (1, True)
        await clientctl("del", "a/2")
        async with Client([address], timeout=BOUND_S) as client, trio.open_nursery() as nursery:
            for number in range(HISTORY_CHANGES + 1):  # more than `history` shows
                nursery.start_soon(client.put, "a/1", str(number))
        told = ["put a/2", "restored 1 key to its state at revision 5"]
        assert await clientctl("undelete", "a/", "--prefix", "--yes") == (0, told)
        told = ["delete a/2", "restored 1 key to its state at revision 2"]
        assert await clientctl("undelete", "a/2", "--rev", "2", "--exactly", "--yes") == (0, told)
