"""Tells whether the other uploaders of a timeline back up a clone: a cluster that runs from a copy of the
same data directories, and so has the same id and, at first, the same history.

Each uploader keeps renewing a *mark*, an object that says how far it has written its timeline.
"""

from collections.abc import Callable
from typing import Final

import trio

from clientctl.tools.backup import config
from clientctl.tools.backup.objects import Mark, TimelineId
from clientctl.tools.backup.uploader.context import Context, in_thread

RENEWALS: Final = 2
"""How many renewals of other uploaders' marks prove a clone. The mark that is found first may be outdated, or
its uploader dead, and the first renewal may still carry an earlier state. The second one is certainly
current."""


async def is_of_clone(context: Context, timeline: TimelineId, is_ours: Callable[[Mark], bool]) -> bool:
    """True if other uploaders keep renewing their marks on the timeline, and `is_ours` accepts none of these
    marks. Waits until that is clear, or until those uploaders count as dead. Raises StorageError."""
    seen: set[Mark] = set()
    renewals = 0
    deadline = trio.current_time() + config.LIVE_S
    while (marks := await in_thread(context.mark_writer.others_on, timeline)) and not any(
        map(is_ours, marks)
    ):
        if not seen:
            context.status.say(f"timeline {timeline.number} may belong to a clone: waiting for its uploader")
        elif marks - seen:
            renewals += 1
        if renewals == RENEWALS:
            return True
        if trio.current_time() >= deadline:
            break
        seen |= marks
        await trio.sleep(min(context.policy.interval_s, config.PAUSE_MAX_S))
    return False
