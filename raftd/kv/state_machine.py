"""The state machine: applies committed entries, and serves reads.

`apply` is deterministic: equal logs produce equal tables on every node, whatever its clock, memory or hash
seed. It can fail for two reasons only: `NewerFormat`, which stops the node, and a storage error, which fences
it. An invalid request or a bug becomes a `Result` (`raftd.kv.apply`).

`raftd.node.applier` applies entries from one thread at a time. Reads may run on any thread.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from raftd.core.messages import Entry, EntryKind
from raftd.kv.applied import Applied
from raftd.kv.apply import EntryApplier
from raftd.kv.auth.authorization import Authorizer
from raftd.kv.auth.policy import Access, Policies, Policy
from raftd.kv.decoded_entry import DecodedEntry
from raftd.kv.evaluate.on_apply import execute_read_txn
from raftd.kv.limits import LIMITS, Limits
from raftd.kv.mvcc.compaction import compaction_pending
from raftd.kv.mvcc.count_cache import CountCache
from raftd.kv.mvcc.hashes import hash_kv, hash_tables
from raftd.kv.mvcc.lazy_delete import run_deletion_step
from raftd.kv.mvcc.store import View
from raftd.kv.mvcc.version_cache import VersionCache
from raftd.kv.requests.lessor import execute_leases, execute_time_to_live
from raftd.kv.requests.ranges import execute_gets, execute_range
from raftd.kv.requests.sizes import measure
from raftd.kv.schema.key_encoding import HISTORY, KEYS, LINKS
from raftd.kv.schema.lease_rows import LEASE_KEYS, LEASES, Lease, LeaseChange, all_leases
from raftd.kv.schema.log_entry import GroupResults
from raftd.kv.schema.metadata import MEMBERS_KEY, STATE, State
from raftd.kv.schema.tables import Reader, Transaction
from raftd.kv.schema.version_rows import REVISIONS
from raftd.kv.sessions import RESULTS, SESSION_AGES, SESSIONS
from raftd.shared.errors import Status
from raftd.shared.etcd.key_ranges import prefix_end
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.usage_pb2 import SizesRequest, SizesResponse

TABLES: Final = (
    *(KEYS, HISTORY, LINKS, REVISIONS),
    *(LEASES, LEASE_KEYS),
    *(SESSIONS, SESSION_AGES, RESULTS),
    STATE,
)
"""All tables of the state machine, for the store to open."""


class StateMachine:
    """Holds only caches; all state is in the tables. One instance serves one store."""

    def __init__(self, limits: Limits = LIMITS) -> None:
        self.limits = limits
        self._count_cache = CountCache()
        self._version_cache = VersionCache()
        self._policies = Policies()

    def apply(self, transaction: Transaction, entry: Entry) -> Applied:
        """Apply one entry. After NewerFormat, the transaction must be discarded."""
        return self.apply_batch(transaction, [DecodedEntry(entry)])

    def apply_batch(self, transaction: Transaction, batch: list[DecodedEntry]) -> Applied:
        """Apply what `leading_batch` has returned. The tables end up as if each entry had been applied on its
        own."""
        entry = batch[0].entry
        state = State.load(transaction)
        first_revision = state.revision + 1
        results: list[GroupResults] = []
        lease_changes: Sequence[LeaseChange] = ()
        bugs: Sequence[str] = ()
        highest_numbers: Sequence[int] = ()
        new_versions: Sequence[Mapping[bytes, bytes]] | None = ()
        deleted: tuple[bytes, bytes | None] | None = None
        renewed_tokens: Sequence[bytes] = ()
        removed_bytes: int | None = None
        policy = None
        divergence = None
        if entry.kind is EntryKind.COMMANDS:
            payloads = [decoded.payload for decoded in batch if decoded.payload is not None]
            applier = EntryApplier(
                transaction, state, self._policies.of(transaction, state), self.limits, entry
            )
            results = applier.run(payloads)
            lease_changes = applier.lease_changes
            bugs = applier.bugs
            highest_numbers = applier.highest_numbers
            new_versions = applier.new_versions
            policy = applier.policy
            divergence = applier.divergence
            renewed_tokens = applier.renewed_tokens
            deleted = applier.deleted if state.revision == first_revision else None
            removed_bytes = applier.removed_bytes
            state.save(transaction)
        elif entry.kind is EntryKind.MEMBERSHIP:
            transaction.put(STATE, MEMBERS_KEY, (entry.index, entry.term, entry.payload))
        return Applied(
            results=results,
            first_revision=first_revision,
            revision=state.revision,
            compacted_revision=state.compacted_revision,
            compaction_pending=compaction_pending(state),
            lease_changes=lease_changes,
            bugs=bugs,
            highest_numbers=highest_numbers,
            session_count=state.session_count,
            new_versions=new_versions,
            deleted=deleted,
            cluster_time_ms=state.cluster_time_ms,
            policy=policy,
            divergence=divergence,
            renewed_tokens=renewed_tokens,
            is_deleting=bool(state.deletions),
            awaits_pruning=state.awaits_pruning,
            removed_bytes=removed_bytes,
        )

    def is_deleting(self, reader: Reader) -> bool:
        """Return True if `background_step` has work."""
        return bool(State.load(reader).deletions)

    def background_step(self, transaction: Transaction) -> bool:
        """Run the next step of a lazy deletion, and return True if more steps remain. A step is invisible to
        readers."""
        state = State.load(transaction)
        if not state.deletions:
            return False
        run_deletion_step(transaction, state, self.limits.deletion_step_rows)
        state.save(transaction)
        return bool(state.deletions)

    def policy(self, reader: Reader) -> Policy:
        """Return users, roles and permissions."""
        return self._policies.of(reader, State.load(reader))

    def _view_for(self, reader: Reader, user: str | None, check: Callable[[Authorizer], None]) -> View:
        """Return a view of the store, or raise Status if `check` denies the user. A `user` of None is this
        process itself, which may read everything."""
        state = State.load(reader)
        view = View(reader, state, self._count_cache, self._version_cache)
        if user is not None and state.policy_changes and (policy := self._policies.of(reader, state)).enabled:
            check(Authorizer(policy, user, view))
        return view

    def _view_of_range(self, reader: Reader, user: str | None, request: rpc_pb2.RangeRequest) -> View:
        return self._view_for(
            reader,
            user,
            lambda authorizer: authorizer.check_range(Access.READ, request.key, request.range_end),
        )

    # Reads check the permissions of `user` in the same snapshot that they read.

    def range(
        self,
        reader: Reader,
        request: rpc_pb2.RangeRequest,
        expected_bytes_max: float = math.inf,
        user: str | None = None,
    ) -> list[bytes]:
        """Return the serialized reply to a Range that has passed `check_range`, in chunks. Its header holds
        only the revision.

        Raises Status, or `LargeReplyExpected` if the reply is estimated at more than `expected_bytes_max`.
        """
        view = self._view_of_range(reader, user, request)
        return execute_range(view, request, self.limits.max_reply_bytes, expected_bytes_max)

    def sizes(self, reader: Reader, request: SizesRequest, user: str | None = None) -> SizesResponse:
        """Return one page of the sizes under a prefix. Raises Status."""
        range_request = rpc_pb2.RangeRequest(
            key=request.prefix or b"\0", range_end=prefix_end(request.prefix)
        )
        return measure(
            self._view_of_range(reader, user, range_request),
            request,
            range_request.key,
            range_request.range_end,
        )

    def view(self, reader: Reader) -> View:
        return View(reader, State.load(reader))

    def get_all(self, reader: Reader, keys: Sequence[bytes], user: str | None = None) -> list[bytes | None]:
        """Return the serialized reply to a get of each key; None for a key that the user may not read."""
        forbidden: set[bytes] = set()
        view = self._view_for(
            reader, user, lambda authorizer: forbidden.update(authorizer.forbidden(Access.READ, keys))
        )
        replies = execute_gets(view, keys)
        if not forbidden:
            return list(replies)
        return [None if key in forbidden else reply for key, reply in zip(keys, replies, strict=True)]

    def read_txn(
        self,
        reader: Reader,
        request: rpc_pb2.TxnRequest,
        expected_bytes_max: float = math.inf,
        user: str | None = None,
    ) -> list[bytes]:
        """Like `range`, for a read-only Txn that has passed `check_txn`."""
        view = self._view_for(reader, user, lambda authorizer: authorizer.check_txn(request))
        return execute_read_txn(view, request, self.limits.max_reply_bytes, expected_bytes_max)

    def lease_time_to_live(
        self, reader: Reader, request: rpc_pb2.LeaseTimeToLiveRequest, user: str | None = None
    ) -> rpc_pb2.LeaseTimeToLiveResponse:
        """Return the reply to LeaseTimeToLive without the remaining time, which only the leader knows. `TTL`
        is -1 if the lease does not exist. The header holds only the revision."""
        view = self._view_for(reader, user, lambda authorizer: authorizer.check_time_to_live(request))
        return execute_time_to_live(view, request)

    def check_keep_alives(self, reader: Reader, leases: Sequence[int], user: str) -> int:
        """Return how many leading leases of the list the user may renew. Raises Status if none."""
        permitted: list[int] = []

        def check(authorizer: Authorizer) -> None:
            for lease in leases:
                authorizer.check_keep_alive(lease)
                permitted.append(lease)

        try:
            self._view_for(reader, user, check)
        except Status:
            if not permitted:
                raise
            return len(permitted)
        return len(leases)

    def lease_leases(self, reader: Reader, user: str | None = None) -> rpc_pb2.LeaseLeasesResponse:
        """Return the ids of all leases. The header holds only the revision."""
        view = self._view_for(reader, user, lambda authorizer: authorizer.check_leases())
        return execute_leases(view)

    def leases(self, reader: Reader) -> Iterator[Lease]:
        """Yield all leases, for a new leader's countdown. Later changes are in `Applied.lease_changes`."""
        return all_leases(reader)

    def first_checkpoint_ms(self, reader: Reader) -> int | None:
        """Return the cluster time of the first lease checkpoint; None if there has been none."""
        state = State.load(reader)
        return state.first_checkpoint_ms if state.has_checkpoints else None

    def hash_kv(self, reader: Reader, request: rpc_pb2.HashKVRequest) -> rpc_pb2.HashKVResponse:
        """Return etcd's HashKV, with `header.revision`. It reads the whole history. Raises Status."""
        result = hash_kv(reader, request.revision)
        response = rpc_pb2.HashKVResponse(
            hash=result.hash, compact_revision=result.compacted_revision, hash_revision=result.hash_revision
        )
        response.header.revision = result.revision
        return response

    def hash(self, reader: Reader) -> rpc_pb2.HashResponse:
        """Return a checksum of all tables, with `header.revision`. It is equal on all nodes at the same log
        index, but never equal to etcd's, which hashes its database file."""
        response = rpc_pb2.HashResponse(hash=hash_tables(reader, TABLES))
        response.header.revision = State.load(reader).revision
        return response

    def members(self, reader: Reader) -> tuple[int, int, bytes] | None:
        """Return index, term and payload of the last MEMBERSHIP entry; None if the members have never
        changed."""
        row: tuple[int, int, bytes] | None = reader.get(STATE, MEMBERS_KEY)
        return row

    def compacted_revision(self, reader: Reader) -> int:
        """Return the compacted revision; -1 if there has been no compaction."""
        return State.load(reader).compacted_revision

    def compaction_pending(self, reader: Reader) -> bool:
        """Return True if old versions or links remain to be removed. The leader proposes COMPACT_STEP until
        it is False."""
        return compaction_pending(State.load(reader))

    def current_revision(self, reader: Reader) -> int:
        return State.load(reader).revision

    def cluster_time_ms(self, reader: Reader) -> int:
        """Return the cluster time that the log has reached; a new leader continues from it."""
        return State.load(reader).cluster_time_ms
