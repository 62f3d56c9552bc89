"""The table of an uploader's choices when it attaches to a backup, on a model of the cluster."""

from dataclasses import replace

import pytest

from clientctl.tools.backup.catalog import Timeline
from clientctl.tools.backup.config import Policy
from clientctl.tools.backup.errors import OtherCluster
from clientctl.tools.backup.objects import FAILED, VERIFIED, Check, TimelineId
from clientctl.tools.backup.uploader.attachment import (
    Attachment,
    Begin,
    Continue,
    Evidence,
    Refuse,
    Resnapshot,
    Tip,
    choose,
)
from clientctl.tools.backup.uploader.clock import SteadyClock
from clientctl.tools.backup.uploader.context import Context
from clientctl.tools.backup.uploader.mark_writer import MarkWriter
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.uploader.status import Status
from tests.unit.backup.model import ModelCluster


def compaction(model, cluster):
    cluster.compacted = cluster.revision


def compaction_without_marks(model, cluster):
    model.remove(*model.repository.marks())
    compaction(model, cluster)


def failed_verification(model, cluster):
    (check,) = model.timeline().of_kind(VERIFIED)
    model.repository.put_record(replace(check, kind=FAILED), model.repository.get_record(check, Check))


def rollback(model, cluster):
    cluster.become(cluster.clone(2))


def other_history(model, cluster):
    rollback(model, cluster)
    cluster.put("x", "y", "z")


def other_history_compacted(model, cluster):
    other_history(model, cluster)
    compaction(model, cluster)


def unrelated(model, cluster):
    cluster.become(ModelCluster(2, has_lineage=bool(cluster.lineage)))
    cluster.put("x")


def same_id(model, cluster):
    cluster.become(ModelCluster(1, has_lineage=bool(cluster.lineage)))
    cluster.put("x")


EVENTS = {
    "nothing": lambda model, cluster: None,
    "a compaction": compaction,
    "a compaction, without marks": compaction_without_marks,
    "a failed verification": failed_verification,
    "a damaged snapshot": lambda model, _: model.damage(model.timeline().snapshots[0]),
    "a lost last segment": lambda model, _: model.remove(*model.timeline().segments[-1:]),
    "an emptied storage": lambda model, _: model.storage.objects.clear(),
    "a rollback": rollback,
    "another history": other_history,
    "another history, compacted": other_history_compacted,
    "a restore": lambda _, cluster: cluster.become(cluster.restored(2, 3)),
    "an unrelated cluster": unrelated,
    "an unrelated cluster with the same id": same_id,
}
UPLOADERS = ("starts", "starts with --new-timeline", "has reconnected", "is connected", "needs a snapshot")
C, S, B, R = "continue", "resnapshot", "begin", "refuse"
CHOICES = {
    "nothing": ([C, C, C, C, S], [C, C, C, C, S]),
    "a compaction": ([S, S, S, S, S], [B, B, B, S, S]),
    "a compaction, without marks": ([B, B, B, S, S], [B, B, B, S, S]),
    "a failed verification": ([S, S, S, S, S], [B, B, B, S, S]),
    "a damaged snapshot": ([S, S, S, S, S], [B, B, B, S, S]),
    "a lost last segment": ([C, C, C, C, S], [B, B, B, C, S]),
    "an emptied storage": ([B, B, B, S, S], [B, B, B, S, S]),
    "a rollback": ([B, B, B, B, B], [B, B, B, B, B]),
    "another history": ([B, B, B, B, B], [B, B, B, B, B]),
    "another history, compacted": ([S, S, S, S, S], [B, B, B, S, S]),
    "a restore": ([B, B, B, B, B], [B, B, B, B, B]),
    "an unrelated cluster": ([R, B, R, R, R], [R, B, R, R, R]),
    "an unrelated cluster with the same id": ([B, B, B, B, B], [R, B, R, R, R]),
}
"""After each event, the choice of each of `UPLOADERS`: for a cluster with a lineage, and for an etcd."""


async def choice_after(model, event, uploader, has_lineage):
    cluster = ModelCluster(has_lineage=has_lineage)
    cluster.put("first")
    await model.record(cluster, "a", "b")
    said = []
    clock, mark_writer = SteadyClock(model.clock, said.append), MarkWriter(model.repository)
    context = Context(model.repository, Policy(), Status(said.append), clock, mark_writer)
    attachment = Attachment(context, "--new-timeline" in uploader)
    async with Source.open(cluster) as first:
        if not uploader.startswith("starts"):
            await attachment.attach(first)
    cluster.put("missed")
    EVENTS[event](model, cluster)
    cluster.calls.clear()
    known = [attachment.timeline, *(timeline.id for timeline in model.repository.timelines())]
    async with Source.open(cluster) as second:
        is_connected = uploader in ("is connected", "needs a snapshot") and first == second
        try:
            await attachment.attach(
                first if is_connected else second, needs_snapshot=uploader == "needs a snapshot"
            )
        except OtherCluster:
            return R
    if attachment.timeline not in known:
        return B
    return S if cluster.times_of("save_snapshot") else C


@pytest.mark.parametrize("event", EVENTS)
async def test_which_timeline_is_chosen(autojump_clock, model, event):
    choices = [], []
    for has_lineage, row in zip((True, False), choices, strict=True):
        for uploader in UPLOADERS:
            model.storage.objects.clear()
            row.append(await choice_after(model, event, uploader, has_lineage))
    assert choices == CHOICES[event]


OWN, CLONE = (Timeline(TimelineId(number, 1), ()) for number in (1, 2))
TIP = Tip(None, None, {})


@pytest.mark.parametrize(
    ("evidence", "situation", "choice"),
    [
        (Evidence(OWN, TIP), "is_starting", Continue(OWN, TIP)),
        (Evidence(OWN, TIP), "needs_snapshot", Resnapshot(OWN)),
        (Evidence(OWN), "is_starting", Resnapshot(OWN)),
        (Evidence(clone=CLONE), "is_starting", Refuse(CLONE)),
        (Evidence(clone=CLONE, is_in_doubt=True), "is_starting", Refuse(CLONE)),
        (Evidence(clone=CLONE), "is_starting accepts_unrelated", Begin(must_be_related=False)),
        (Evidence(clone=CLONE), "", Begin(must_be_related=True)),
        (Evidence(is_in_doubt=True), "is_starting", Begin(must_be_related=False)),
        (Evidence(), "is_starting", Begin(must_be_related=True)),
    ],
)
def test_the_rule(evidence, situation, choice):
    flags = {flag: flag in situation for flag in ("is_starting", "accepts_unrelated", "needs_snapshot")}
    chosen = choose(evidence, **flags)
    assert (type(chosen), chosen) == (type(choice), choice)
