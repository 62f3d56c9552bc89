"""Checks a user's permissions for every key that a request touches: in nested operations of both branches, in
compares, in `prev_kv`, and through leases."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftd.kv.auth.policy import Access, Policy
from raftd.kv.mvcc.store import View
from raftd.kv.schema.log_entry import Kind
from raftd.shared import errors
from raftd.shared.bulk import yield_gil
from raftd.shared.errors import Status
from raftd.shared.etcd.key_ranges import KeyRange
from raftd.shared.pb import rpc_pb2

_NEED_NO_PERMISSION: Final = frozenset(
    {
        Kind.REGISTER,
        Kind.CLOSE,
        Kind.LEASE_EXPIRE,
        Kind.LEASE_CHECKPOINT,
        Kind.COMPACT_STEP,
        Kind.ENABLE_PRUNING,
        Kind.RENEW_TOKENS,
    }
)
"""Commands that touch no keys of the caller's choice, and so need no permission."""


class Authorizer:
    """Authorizes one user's requests while authentication is enabled. The checks raise Status.

    An empty user is an unauthenticated caller. Checking a lease's keys needs either `view`, or
    `is_lease_within` as a substitute for `View.is_lease_within`. With neither, only root may use leases.
    """

    def __init__(
        self,
        policy: Policy,
        user: str,
        view: View | None,
        is_lease_within: Callable[[int, list[KeyRange]], bool] | None = None,
    ) -> None:
        self._policy = policy
        self._user = user
        self._view = view
        self._is_lease_within = is_lease_within
        self._is_root = policy.is_root(user)
        self._permitted_leases: set[tuple[int, int]] = set()

    def check_signed_in(self) -> None:
        if not self._user:
            raise errors.USER_EMPTY.status()
        name = self._policy.name_of(self._user)
        if name is None:
            raise errors.INVALID_AUTH_TOKEN.status()
        if name not in self._policy.users:
            raise _denied()

    def forbidden(self, access: Access, keys: Iterable[bytes]) -> list[bytes]:
        """Return the keys to which the user lacks this access."""
        self.check_signed_in()
        return (
            []
            if self._is_root
            else [key for key in keys if not self._policy.permits(self._user, access, key)]
        )

    def check_keys(self, access: Access, keys: Iterable[bytes]) -> None:
        if self.forbidden(access, keys):
            raise _denied()

    def check_range(self, access: Access, key: bytes, range_end: bytes) -> None:
        self.check_signed_in()
        if not self._policy.permits(self._user, access, key, range_end):
            raise _denied()

    def check_command(self, kind: int, key: bytes, request: bytes) -> None:
        """Authorize a command. A non-empty `key` marks a plain put, whose `request` is the value."""
        if kind in _NEED_NO_PERMISSION:
            return
        self.check_signed_in()
        if self._is_root:
            return
        if key:
            self.check_keys(Access.WRITE, (key,))
        elif kind == Kind.PUT:
            self._check_put(rpc_pb2.PutRequest.FromString(request))
        elif kind == Kind.DELETE_RANGE:
            self._check_delete(rpc_pb2.DeleteRangeRequest.FromString(request))
        elif kind == Kind.TXN:
            self.check_txn(rpc_pb2.TxnRequest.FromString(request))
        elif kind == Kind.LEASE_REVOKE:
            self._check_lease(Access.WRITE, rpc_pb2.LeaseRevokeRequest.FromString(request).ID)
        elif kind != Kind.LEASE_GRANT:
            raise _denied()  # compactions and auth changes are for root only

    def check_txn(self, request: rpc_pb2.TxnRequest) -> None:
        """Authorize both branches, because even which branch is taken would reveal something."""
        self.check_signed_in()
        if self._is_root:
            return
        for compare in request.compare:
            self.check_range(Access.READ, compare.key, compare.range_end)
        self._check_operations(request.success)
        self._check_operations(request.failure)

    def check_time_to_live(self, request: rpc_pb2.LeaseTimeToLiveRequest) -> None:
        self.check_signed_in()
        if request.keys:
            self._check_lease(Access.READ, request.ID)

    def check_keep_alive(self, lease: int) -> None:
        """A keepalive extends the life of the lease's keys, so it needs permission to write them."""
        self.check_signed_in()
        self._check_lease(Access.WRITE, lease)

    def check_leases(self) -> None:
        """Listing leases needs permission to read the keys of every lease."""
        self.check_signed_in()
        if not self._is_root and self._view is not None:
            for lease in self._view.all_leases():
                self._check_lease(Access.READ, lease.id)

    def _check_operations(self, operations: Sequence[rpc_pb2.RequestOp]) -> None:
        for operation in operations:
            match operation.WhichOneof("request"):
                case "request_range":
                    asked = operation.request_range
                    self.check_range(Access.READ, asked.key, asked.range_end)
                case "request_put":
                    self._check_put(operation.request_put)
                case "request_delete_range":
                    self._check_delete(operation.request_delete_range)
                case "request_txn":
                    yield_gil()
                    self.check_txn(operation.request_txn)

    def _check_put(self, request: rpc_pb2.PutRequest) -> None:
        self.check_keys(Access.WRITE, (request.key,))
        if request.prev_kv:
            self.check_keys(Access.READ, (request.key,))
        if request.lease:
            # Attaching a key needs the same permission as revoking the lease, which deletes its other keys.
            self._check_lease(Access.WRITE, request.lease)

    def _check_delete(self, request: rpc_pb2.DeleteRangeRequest) -> None:
        self.check_range(Access.WRITE, request.key, request.range_end)
        if request.prev_kv:
            self.check_range(Access.READ, request.key, request.range_end)

    def _check_lease(self, access: Access, lease: int) -> None:
        if self._is_root or (access, lease) in self._permitted_leases:
            return
        is_within = self._is_lease_within if self._view is None else self._view.is_lease_within
        if is_within is None or not is_within(lease, self._policy.permitted_ranges(self._user, access)):
            raise _denied()
        self._permitted_leases.add((access, lease))


def _denied() -> Status:
    return errors.PERMISSION_DENIED_ERROR.status()
