"""Carries out --bump-revision. `raftd.shared.first_revision` decides what `auto` means.

The members of a restored cluster have different clocks. Each stores its *proposal* when it restores the
snapshot, they exchange these when they form the cluster, and all adopt the highest.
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
"""The row of the table `state` with this member's proposal, and later with the one that all have adopted."""


def bumped(revision: int, bump_revision: int) -> int:
    """Return the revision that a store at `revision` continues with."""
    if bump_revision != BUMP_REVISION_AUTO:
        return revision + bump_revision
    return first_revision(revision, time.time())


def proposed_revision(store: Store) -> int:
    """Return this member's proposal; 0 unless it was restored with `auto`."""
    with store.read() as reader:
        return int(reader.get(STATE, PROPOSAL_KEY) or 0)


def adopt_revision(store: Store, revision: int) -> None:
    """Replace this member's proposal by the highest of the initial members'. Call this before the cluster is
    stored."""
    if revision != proposed_revision(store):
        update(store, lambda transaction: transaction.put(STATE, PROPOSAL_KEY, revision))


def bump_as_adopted(store: Store) -> None:
    """Advance a member of a restored cluster to the adopted revision, unless it is there already."""
    revision = proposed_revision(store)
    with store.read() as reader:
        is_due = State.load(reader).revision < revision
    if is_due:
        update(store, lambda transaction: bump_to(transaction, revision))
