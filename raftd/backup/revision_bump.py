"""Implements --bump-revision. `raftd.shared.first_revision` decides what `auto` means.

`auto` depends on the clock, and the members of a restored cluster have different clocks. So each member
stores a proposed revision when it restores the snapshot. The members exchange their proposals when they form
the cluster, and all of them adopt the highest.
"""

import time
from typing import Final

from raftd.kv.fork import bump_to
from raftd.kv.schema.metadata import STATE, State
from raftd.shared.first_revision import first_revision
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.store import Store
from raftd.store.bulk_load import update

PROPOSAL_KEY: Final = b"first_revision"
"""The row of the table `state` that holds this member's proposed revision, and later the adopted revision."""


def bumped(revision: int, bump_revision: int) -> int:
    """Return the revision at which a store continues after `revision` has been bumped."""
    if bump_revision != BUMP_REVISION_AUTO:
        return revision + bump_revision
    return first_revision(revision, time.time())


def proposed_revision(store: Store) -> int:
    """Return this member's proposed revision; 0 unless the member was restored with `auto`."""
    with store.read() as reader:
        return int(reader.get(STATE, PROPOSAL_KEY) or 0)


def adopt_revision(store: Store, revision: int) -> None:
    """Replace this member's proposal with `revision`, the highest proposal among the initial members. Call
    this before the cluster's identity is stored."""
    if revision != proposed_revision(store):
        update(store, lambda transaction: transaction.put(STATE, PROPOSAL_KEY, revision))


def bump_to_adopted_revision(store: Store) -> None:
    """Advance a member of a restored cluster to the adopted revision, unless it is there already."""
    revision = proposed_revision(store)
    with store.read() as reader:
        is_due = State.load(reader).revision < revision
    if is_due:
        update(store, lambda transaction: bump_to(transaction, revision))
