"""A large revision is kept in runs, which give each watcher exactly its events."""

import gc

import pytest

from clientctl.client import Client
from clientctl.errors import WatchCanceled
from clientctl.requests import put_request
from raftd import config
from raftd.kv.mvcc.events import Change
from raftd.watch import event_buffer, publisher, runs
from raftd.watch.messages import event_field
from tests.support.nodes.serving import serving

KEYS = [b"k%03d" % number for number in range(100)]


@pytest.fixture(autouse=True)
def short_runs(monkeypatch):
    monkeypatch.setattr(runs, "SEPARATE_CHANGES", 3)
    monkeypatch.setattr(runs, "RUN_BYTES", 100)


def test_runs_stay_within_a_revision_a_kind_and_each_range():
    changes = [Change(rev, key, key > b"k060", key, key * 2) for rev in (5, 6) for key in KEYS]
    ranges = [(b"k010", b"k050"), (b"k030", b"k030\0"), (b"k040", None)]
    packed = list(runs.in_runs(changes, ranges))
    assert len(packed) < len(changes) / 4

    def seen(some, start, end, wanted):
        held = [
            it for it in some if start <= it.key < (end or b"z") and (it.revision, it.is_delete) == wanted
        ]
        return b"".join(it.with_prev if it.is_run else event_field(it.with_prev) for it in held)

    for keys in ranges:
        for wanted in ((5, False), (5, True), (6, False), (6, True)):
            assert seen(packed, *keys, wanted) == seen(changes, *keys, wanted)


async def fill_and_delete(client):
    await client.txn([], [put_request(key, key) for key in KEYS], [])
    return (await client.delete("k", prefix=True)).header.revision


async def test_a_watcher_gets_all_events_of_a_large_deletion(tmp_path):
    async with serving(tmp_path, 1) as members, Client([members.all[0].address]) as client:
        revision = await fill_and_delete(client)
        async with client.watch("k", prefix=True, prev_kv=True, start_revision=revision) as watch:
            events = (await watch.receive()).events
        assert [(it.kv.key, it.prev_kv.value) for it in events] == [(key, key) for key in KEYS]


async def test_a_watch_is_cancelled_rather_than_exceed_the_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(config, "WATCH_REVISION_BYTES", 2000)
    async with serving(tmp_path, 1) as members, Client([members.all[0].address]) as client:
        revision = await fill_and_delete(client)
        async with client.watch("k", prefix=True, prev_kv=True, start_revision=revision) as watch:
            with pytest.raises(WatchCanceled, match="do not fit in this node's memory"):
                await watch.receive()


@pytest.mark.parametrize(("huge_changes", "is_suspended"), [(1000, False), (2, True)])
async def test_only_a_huge_batch_suspends_garbage_collection(
    tmp_path, monkeypatch, huge_changes, is_suspended
):
    """Busy watches always have some batch in progress."""
    monkeypatch.setattr(event_buffer, "HUGE_BATCH_CHANGES", huge_changes)
    usual, thresholds, in_slices = gc.get_threshold(), [], publisher._in_slices
    monkeypatch.setattr(
        publisher, "_in_slices", lambda work: thresholds.append(gc.get_threshold()) or in_slices(work)
    )
    async with serving(tmp_path, 1) as members, Client([members.all[0].address]) as client:
        revision = await fill_and_delete(client)
        async with client.watch("k", prefix=True, start_revision=revision) as watch:
            await watch.receive()
            await client.put("k", "")
            await watch.receive()
    assert (thresholds[0] != usual, thresholds[-1]) == (is_suspended, usual)
