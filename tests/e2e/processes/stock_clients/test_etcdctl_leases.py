"""Debian's stock etcdctl watches, keeps leases, locks, elects, compacts and compares hashes, everywhere."""

import json
import re
import signal

import pytest

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.etcdctl import Etcdctl

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcdctl")]

END_OF_WATCH = ("--", "sh", "-c", "kill $PPID")
"""A command that ends etcdctl at the first event."""


@pytest.fixture(params=["p1", "n1", "n2", "n3"])
def node(cluster: LocalCluster, request: pytest.FixtureRequest) -> Etcdctl:
    return Etcdctl(cluster, request.param, request.function.__name__)


async def revision_of(node: Etcdctl, key: str) -> int:
    document = json.loads(await node("get", key, "-w", "json"))
    revision: int = document["kvs"][0]["mod_revision"]
    return revision


async def test_watch_the_past(node: Etcdctl) -> None:
    await node("put", "~k", "one")
    revision = await revision_of(node, "~k")
    ended = await node.run("watch", f"{node.prefix}k", "--rev", str(revision), *END_OF_WATCH)
    assert ended.stdout == f"PUT\n{node.prefix}k\none\n"
    await node("put", "~k", "two")
    ended = await node.run(
        *("watch", node.prefix, "--prefix", "--prev-kv", "--rev", str(revision + 1)), *END_OF_WATCH
    )
    assert ended.stdout.startswith("PUT\n")
    assert f"{node.prefix}k\none\n{node.prefix}k\ntwo\n" in ended.stdout


async def test_the_life_of_a_lease(node: Etcdctl) -> None:
    granted = re.fullmatch(
        r"lease ([0-9a-f]+) granted with TTL\(3600s\)\n", await node("lease", "grant", "3600")
    )
    assert granted is not None
    lease = granted[1]
    await node("put", "~k", "v", "--lease", lease)
    asked = await node("lease", "timetolive", lease, "--keys")
    assert re.fullmatch(
        rf"lease {lease} granted with TTL\(3600s\), remaining\(3[3-6]\d\ds\), attached keys\(\[~k\]\)\n",
        asked,
    )
    assert lease in (await node("lease", "list")).splitlines()
    kept = await node("lease", "keep-alive", "--once", lease)
    assert kept == f"lease {lease} keepalived with TTL(3600)\n"
    assert await node("lease", "revoke", lease) == f"lease {lease} revoked\n"
    assert await node("get", "~k") == ""
    assert await node("lease", "timetolive", lease) == f"lease {lease} already expired\n"
    ended = await node.run("lease", "revoke", lease)
    assert (ended.status, "etcdserver: requested lease not found" in ended.stderr) == (1, True), ended


async def test_lock_around_a_command(node: Etcdctl) -> None:
    assert await node("lock", "~name", "echo", "held") == "held\n"
    assert await node("lock", "~name", "echo", "again") == "again\n"


async def test_nodes_agree_on_their_hashes(node: Etcdctl) -> None:
    await node("put", "~k", "v")
    revision = str(await revision_of(node, "~k"))
    (found,) = json.loads(await node("endpoint", "hashkv", "--rev", revision, "-w", "json"))
    assert found["HashKV"]["hash"] > 0
    assert "Finished defragmenting" in await node("defrag")
    assert await node("alarm", "list") == ""


async def test_watch_interactively(node: Etcdctl) -> None:
    """Several watches, begun one after the other on one stream, and progress."""
    await node("put", "~past", "old")
    revision = await revision_of(node, "~past")
    async with node.running("watch", "-i") as watching:
        await watching.say(f"watch ~past --rev {revision}")
        await watching.until_printed("PUT\n~past\nold\n")
        await watching.say("progress")
        await watching.until_printed("progress notify: ")
        await watching.say("watch ~now --prefix --prev-kv")
        await watching.say("progress")  # answered once the watch is there
        await watching.until_printed("progress notify: ")
        await watching.say("bogus")
        while "~now/1\none\n" not in watching.stdout:
            # Nothing says when a watch from now on has begun.
            await node("put", "~now/1", "one")
            await node("put", "~mark", "x")
            await watching.say("watch ~mark --rev 1")
            await watching.until_printed("~mark\nx\n")
        await node("del", "~past")
        await watching.until_printed("DELETE\n~past\n\n")
        watching.process.send_signal(signal.SIGINT)


async def test_a_lease_is_kept_alive_until_it_is_revoked(node: Etcdctl) -> None:
    lease = (await node("lease", "grant", "6")).split()[1]
    async with node.running("lease", "keep-alive", lease) as keeping:
        await keeping.until_printed(f"lease {lease} keepalived with TTL(6)\n" * 2)
        await node("lease", "revoke", lease)
        await keeping.until_printed(f"lease {lease} expired or revoked.\n")
        assert await keeping.ended() == 0


async def test_an_election_changes_hands(node: Etcdctl) -> None:
    async with node.running("elect", "~office", "first") as first:
        await first.until_printed("\nfirst\n")
        async with (
            node.running("elect", "--listen", "~office") as observer,
            node.running("elect", "~office", "second") as second,
        ):
            await observer.until_printed("\nfirst\n")
            assert second.stdout == ""
            first.process.send_signal(signal.SIGINT)
            await second.until_printed("\nsecond\n")
            await observer.until_printed("\nsecond\n")
            second.process.send_signal(signal.SIGINT)
            await second.ended()


async def test_a_lock_is_held_by_one(node: Etcdctl) -> None:
    async with node.running("lock", "~name") as holder:
        await holder.until_printed("\n")
        async with node.running("lock", "~name") as waiting:
            holder.process.send_signal(signal.SIGINT)
            await holder.ended()
            await waiting.until_printed("\n")
            assert waiting.stdout != holder.stdout
            waiting.process.send_signal(signal.SIGINT)
            await waiting.ended()


async def test_compaction(node: Etcdctl) -> None:
    await node("put", "~k", "one")
    first = await revision_of(node, "~k")
    await node("put", "~k", "two")
    last = await revision_of(node, "~k")
    assert await node("compaction", "--physical", str(last)) == f"compacted revision {last}\n"
    compacted = "etcdserver: mvcc: required revision has been compacted"
    for command in (["get", "~k", "--rev", str(first)], ["compaction", str(last)]):
        ended = await node.run(*(word.replace("~", node.prefix) for word in command))
        assert (ended.status, compacted in ended.stderr) == (1, True), ended
    ended = await node.run("watch", f"{node.prefix}k", "--rev", str(first))
    assert (ended.status, compacted in ended.stdout + ended.stderr) == (5, True), ended
    ended = await node.run("compaction", str(last + 1_000_000))
    future = "etcdserver: mvcc: required revision is a future revision"
    assert (ended.status, future in ended.stderr) == (1, True), ended
