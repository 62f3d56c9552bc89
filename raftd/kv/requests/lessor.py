"""Grants, revokes and looks up leases, by etcd's rules.

The countdown is not replicated. The leader keeps it, answers keepalives, and proposes LEASE_EXPIRE when a
lease runs out. For the sake of later leaders it also proposes LEASE_CHECKPOINT, whose request is the ids of
the long leases that it has renewed, 8 bytes each (`raftd.duties.leases`). A lease is *long* if its TTL
exceeds SHORT_TTL_MAX_S.
"""

from collections.abc import Iterable

from raftd.kv.limits import Limits
from raftd.kv.mvcc.store import MvccStore, View
from raftd.kv.schema.lease_rows import (
    Lease,
    LeaseChange,
    find_lease,
    ids_by_grant,
    lease_ids_in,
    remove_lease,
    save_lease,
)
from raftd.kv.schema.metadata import State
from raftd.kv.schema.tables import ROWS_IN_COLUMNS, Transaction
from raftd.kv.schema.version_rows import UNSIGNED, varint
from raftd.shared.bulk import in_batches
from raftd.shared.errors import LEASE_EXISTS, LEASE_NOT_FOUND, TOO_MANY_REQUESTS
from raftd.shared.pb import rpc_pb2, session_pb2

UNKNOWN_LEASE_TTL_S = -1
"""The remaining TTL that etcd reports for a lease that does not exist."""


class Lessor:
    """The leases while an entry is applied. Methods raise Status before they change anything."""

    def __init__(self, transaction: Transaction, state: State, store: MvccStore, limits: Limits) -> None:
        self._transaction = transaction
        self._state = state
        self._store = store
        self._limits = limits
        self.changes: list[LeaseChange] = []

    def grant(self, request: rpc_pb2.LeaseGrantRequest, grant_number: int) -> rpc_pb2.LeaseGrantResponse:
        """Grant a lease. `request` has passed `check_lease_grant`. `grant_number` is the request's position
        in the log, which tells this lease from earlier ones with the same id."""
        # The proposing node replaces an id of 0 by a random one. No lease can have that id, as in etcd.
        if request.ID == 0:
            raise LEASE_NOT_FOUND.status()
        if find_lease(self._transaction, request.ID) is not None:
            raise LEASE_EXISTS.status()
        if self._state.lease_count >= self._limits.max_leases:
            raise TOO_MANY_REQUESTS.status()
        lease = Lease(request.ID, max(request.TTL, self._limits.min_lease_ttl_s), grant_number)
        # Until the first checkpoint, rows have no renewal time, as in table formats below 12, so that members
        # of all versions store the same rows.
        if lease.is_long and self._state.has_checkpoints:
            lease = self._renewed(lease)
        save_lease(self._transaction, lease)
        self._state.lease_count += 1
        self.changes.append(LeaseChange(lease, granted=True))
        response = rpc_pb2.LeaseGrantResponse(ID=lease.id, TTL=lease.ttl_s)
        response.header.revision = self._store.revision
        return response

    def revoke(self, lease_id: int) -> None:
        """Revoke a lease and delete its keys, at one revision."""
        lease = find_lease(self._transaction, lease_id)
        if lease is None:
            raise LEASE_NOT_FOUND.status()
        self._remove(lease)

    def expire(self, expiry: session_pb2.LeaseExpiry, term: int) -> None:
        """Revoke each listed lease that still exists, at its own revision. Do nothing if the entry's `term`
        differs from the term of the leader whose countdown ran out."""
        if expiry.term != term:
            return
        for expired in expiry.leases:
            lease = find_lease(self._transaction, expired.id)
            if lease is not None and lease.grant == expired.grant:
                self._remove(lease)
                # Give the next lease's deletions a revision of their own.
                self._store.end()

    def checkpoint(self, request: bytes) -> None:
        """Record the current cluster time as the last renewal of each listed long lease that still exists."""
        if not self._state.has_checkpoints:
            self._state.first_checkpoint_ms = self._state.cluster_time_ms
        for lease_id in lease_ids_in(request):
            lease = find_lease(self._transaction, lease_id)
            if lease is not None and lease.is_long:
                save_lease(self._transaction, self._renewed(lease))

    def _renewed(self, lease: Lease) -> Lease:
        return Lease(lease.id, lease.ttl_s, lease.grant, self._state.cluster_time_ms)

    def _remove(self, lease: Lease) -> None:
        self._store.delete_attached(lease.id, self._limits.eager_delete_keys_max)
        remove_lease(self._transaction, lease.id)
        self._state.lease_count -= 1
        self.changes.append(LeaseChange(lease, granted=False))


def execute_time_to_live(
    view: View, request: rpc_pb2.LeaseTimeToLiveRequest
) -> rpc_pb2.LeaseTimeToLiveResponse:
    """Return the reply with `header.revision`. The caller fills in `TTL`, which is set here only for a
    missing lease."""
    response = rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID)
    response.header.revision = view.revision
    lease = view.find_lease(request.ID)
    if lease is None:
        response.TTL = UNKNOWN_LEASE_TTL_S
        return response
    response.grantedTTL = lease.ttl_s
    if request.keys:
        for keys in in_batches(view.keys_of_lease(lease.id), ROWS_IN_COLUMNS):
            response.keys.extend(keys)
    return response


def execute_leases(view: View) -> rpc_pb2.LeaseLeasesResponse:
    """Return all leases, in the order of their grants, with `header.revision`."""
    response = rpc_pb2.LeaseLeasesResponse()
    response.header.revision = view.revision
    add_leases(response, ids_by_grant(view.reader))
    return response


def add_leases(response: rpc_pb2.LeaseLeasesResponse, ids: Iterable[int]) -> None:
    """Append leases to a list. Their ids may be signed or unsigned."""
    for batch in in_batches(ids, ROWS_IN_COLUMNS):
        # Parsing the serialized fields is several times as fast as adding a message for each lease.
        fields = [varint(lease_id & UNSIGNED) for lease_id in batch]
        # Each item is the tag of `leases` and its length, and then the tag of `ID` and its value.
        response.MergeFromString(b"".join([b"\x12%c\x08%b" % (len(field) + 1, field) for field in fields]))
