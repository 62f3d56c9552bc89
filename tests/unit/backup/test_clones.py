"""An uploader tells its own cluster from one that has the same id, or the same revision."""

from itertools import count
from types import SimpleNamespace

import pytest

from clientctl.tools.backup.errors import Diverged
from clientctl.tools.backup.lineage import check_last_change
from clientctl.tools.backup.objects import Mark, TimelineId
from clientctl.tools.backup.snapshot_file import rows_of
from clientctl.tools.backup.uploader import clones
from raftd.shared.pb.kv_pb2 import Event, KeyValue

TIMELINE = TimelineId(1, 1)


@pytest.mark.parametrize(("is_alive", "is_ours"), [(True, False), (True, True), (False, False)])
async def test_only_a_foreign_mark_that_is_renewed_shows_a_clone(
    autojump_clock, monkeypatch, is_alive, is_ours
):
    looks = count()

    def others_on(timeline):
        return {Mark(timeline, 1, 1, next(looks) // 3 if is_alive else 0, "0")}

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(clones, "in_thread", at_once)  # simulated time would pass during a thread's work
    context = SimpleNamespace(
        presence=SimpleNamespace(others_on=others_on),
        status=SimpleNamespace(say=lambda text: None),
        policy=SimpleNamespace(interval_s=1),
    )
    assert await clones.is_of_clone(context, TIMELINE, lambda mark: is_ours) == (is_alive and not is_ours)


async def test_a_backup_that_ends_with_a_deletion_fits_only_a_cluster_that_has_made_it(client):
    await client.put("deleted", "")
    await client.put("kept", "")
    revision = (await client.delete("deleted")).header.revision

    async def check(key):
        (row,) = rows_of([Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision))])
        await check_last_change(client, revision, row)

    await check(b"deleted")
    for key in (b"kept", b"never written"):
        with pytest.raises(Diverged):
            await check(key)
