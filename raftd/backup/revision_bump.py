"""Chooses the revision at which a restored or forced cluster starts (--bump-revision).

Stock clients know nothing of lineages, so they rely on revisions never being reused. A fixed bump breaks
that when an old backup is restored for the second time. `auto` does not: it takes the time in microseconds,
and no cluster makes a million revisions per second.

The members of a restored cluster have different clocks. Each stores its *proposal* when it restores the
snapshot, they exchange these when they form the cluster, and all adopt the highest.
"""

import time
from typing import Final

from raftd.kv.fork import bump_to
from raftd.kv.schema.metadata import STATE, State
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.store import Store
from raftd.store.bulk_load import update

PROPOSAL_KEY: Final = b"first_revision"
"""The row of the table `state` with this member's proposal, and later with the one that all have adopted."""
FALLBACK_BUMP: Final = 1_000_000_000
"""What `auto` adds to a revision that is ahead of the clock."""


def bumped(revision: int, bump_revision: int) -> int:
    """Return the revision that a store at `revision` continues with."""
    if bump_revision != BUMP_REVISION_AUTO:
        return revision + bump_revision
    now_us = time.time_ns() // 1000
    return now_us if now_us > revision else revision + FALLBACK_BUMP


def proposed_revision(store: Store) -> int:
    """Return this member's proposal; 0 unless it was restored with `auto`."""
    with store.read() as reader:
        return int(reader.get(STATE, PROPOSAL_KEY) or 0)


def adopt_revision(store: Store, revision: int) -> None:
    """Replace this member's proposal by the founders' highest. Call this before the cluster is stored."""
    if revision != proposed_revision(store):
        update(store, lambda transaction: transaction.put(STATE, PROPOSAL_KEY, revision))


def bump_as_adopted(store: Store) -> None:
    """Advance a member of a restored cluster to the adopted revision, unless it is there already."""
    revision = proposed_revision(store)
    with store.read() as reader:
        is_due = State.load(reader).revision < revision
    if is_due:
        update(store, lambda transaction: bump_to(transaction, revision))
