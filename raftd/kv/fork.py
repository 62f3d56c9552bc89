"""Changes the tables of a stopped member to begin a new lineage (`raftd.shared.lineage`)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftd.kv.auth.policy import Policies
from raftd.kv.mvcc.compaction import begin_compaction
from raftd.kv.schema import key_encoding
from raftd.kv.schema.key_encoding import HISTORY, KEYS
from raftd.kv.schema.metadata import POLICY_KEY, STATE, State
from raftd.kv.schema.tables import Reader, Transaction
from raftd.kv.schema.version_rows import (
    NO_REVISION_KEY,
    REVISIONS,
    UPDATED,
    live_revision_key,
    revision_key_of,
)
from raftd.shared.lineage import Fork, Lineage

ANCESTORS_KEY: Final = b"ancestors"
"""The row of the table `state` with `Lineage.ancestors`; absent if there are none."""


def read_lineage(reader: Reader, cluster_id: int) -> Lineage:
    """Return the lineage of the cluster with these tables."""
    return Lineage(cluster_id, tuple(Fork(*fork) for fork in reader.get(STATE, ANCESTORS_KEY) or ()))


def ancestors_row(ancestors: Sequence[Fork]) -> tuple[tuple[int, ...], ...]:
    return tuple(map(tuple, ancestors))


def begin_lineage(transaction: Transaction, lineage: Lineage) -> None:
    """Record a new lineage's ancestors, and revoke all tokens, because the parent lineage may have revoked
    some of them after the fork."""
    transaction.put(STATE, ANCESTORS_KEY, ancestors_row(lineage.ancestors))
    state = State.load(transaction)
    policy = Policies().of(transaction, state)
    if policy.token_key:
        transaction.put(STATE, POLICY_KEY, replace(policy, token_key=b"").row())
        state.policy_changes += 1
        state.save(transaction)


def bump_to(transaction: Transaction, revision: int) -> None:
    """Advance the store to `revision` and compact everything before it, unless it has reached that revision.
    As in etcd, a version of the empty key marks the bump, so that snapshots preserve it."""
    state = State.load(transaction)
    if revision <= state.revision:
        return
    encoded_key, revision_key = key_encoding.encode_key(transaction, b"", state), revision_key_of(revision, 0)
    before = transaction.get(KEYS, encoded_key)
    previous = NO_REVISION_KEY if before is None else live_revision_key(before)
    transaction.insert(REVISIONS, revision_key, b"%b%c" % (previous, UPDATED))
    transaction.insert(HISTORY, encoded_key + revision_key, ())
    transaction.put(KEYS, encoded_key, (0, revision, 0, 0, 0))
    state.revision = revision
    begin_compaction(state, revision)
    state.save(transaction)
