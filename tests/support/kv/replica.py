"""A state machine over its tables, driven as a node drives it: check, then encode, apply or read."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from google.protobuf.message import Message

from raftd.core.messages import Entry, EntryKind
from raftd.kv import TABLES, StateMachine
from raftd.kv.applied import Applied
from raftd.kv.limits import LIMITS, Limits
from raftd.kv.mvcc.events import read_changes
from raftd.kv.requests.validation import (
    check_delete_request,
    check_lease_grant,
    check_put_request,
    check_range,
    check_txn,
)
from raftd.kv.schema.log_entry import (
    Command,
    Group,
    GroupResults,
    Kind,
    Outcome,
    Result,
    ResultFields,
    Written,
)
from raftd.kv.schema.payload_codec import encode_payload
from raftd.kv.schema.tables import Reader
from raftd.shared.errors import TOO_MUCH_TO_READ, Status
from raftd.shared.etcd.transactions import is_read_only
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.support.kv.memory_transaction import MemoryTransaction

Sent = tuple[Kind | None, int, int, bytes]
"""Kind, session, sequence, request. Without a kind: the client has seen all results below the sequence."""


class Replica:
    def __init__(self, limits: Limits = LIMITS) -> None:
        self.machine = StateMachine(limits)
        self.transaction = MemoryTransaction(TABLES)
        self.log: list[Entry] = []
        self.time_ms = 0

    def apply(self, *sent: Sent) -> list[Result]:
        """One entry with these commands, at the cluster time `self.time_ms`."""
        return self.apply_groups([group_of(*each) for each in sent])

    def apply_groups(self, groups: Sequence[Group]) -> list[Result]:
        """The same, of whole groups."""
        payload = encode_payload(self.time_ms, groups)
        return self.apply_entry(Entry(len(self.log) + 2, 1, EntryKind.COMMANDS, payload))

    def apply_entry(self, entry: Entry) -> list[Result]:
        self.log.append(entry)
        return named(self.machine.apply(self.transaction, entry))

    def compaction_pending(self) -> bool:
        return self.machine.compaction_pending(self.transaction)

    def step_compaction(self) -> None:
        """The commands that a leader proposes while they are due."""
        self.apply((Kind.COMPACT_STEP, 0, 0, b""))

    def enable_pruning(self) -> None:
        self.apply((Kind.ENABLE_PRUNING, 0, 0, b""))

    def tables(self) -> dict[str, dict[bytes, Any]]:
        return self.transaction.snapshot()

    def register(self) -> int:
        (result,) = self.apply((Kind.REGISTER, 0, 1, b""))
        assert result.code == 0
        return len(self.log) + 1 << 16

    def call(self, request: Message) -> Message:
        """Return the reply to a client without a session, without the header's node fields. Raises Status."""
        match request:
            case rpc_pb2.RangeRequest():
                return self._range(request)
            case rpc_pb2.PutRequest():
                check_put_request(request)
                return rpc_pb2.PutResponse.FromString(self._execute(Kind.PUT, request))
            case rpc_pb2.DeleteRangeRequest():
                check_delete_request(request)
                return rpc_pb2.DeleteRangeResponse.FromString(self._execute(Kind.DELETE_RANGE, request))
            case rpc_pb2.TxnRequest():
                check_txn(request)
                if not is_read_only(request):
                    return rpc_pb2.TxnResponse.FromString(self._execute(Kind.TXN, request))
                return self._read_txn(request)
            case rpc_pb2.CompactionRequest():
                return rpc_pb2.CompactionResponse.FromString(self._execute(Kind.COMPACT, request))
            case rpc_pb2.LeaseGrantRequest():
                check_lease_grant(request)
                return rpc_pb2.LeaseGrantResponse.FromString(self._execute(Kind.LEASE_GRANT, request))
            case rpc_pb2.LeaseRevokeRequest():
                return rpc_pb2.LeaseRevokeResponse.FromString(self._execute(Kind.LEASE_REVOKE, request))
            case rpc_pb2.LeaseTimeToLiveRequest():
                return self.machine.lease_time_to_live(self.transaction, request)
            case rpc_pb2.LeaseLeasesRequest():
                return self.machine.lease_leases(self.transaction)
            case rpc_pb2.HashKVRequest():
                return self.machine.hash_kv(self.transaction, request)
        raise AssertionError(request)

    def _range(self, request: rpc_pb2.RangeRequest) -> rpc_pb2.RangeResponse:
        check_range(request)
        reply = b"".join(self.machine.range(self.transaction, request))
        return rpc_pb2.RangeResponse.FromString(reply)

    def _read_txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        """Run the transaction as a read and as a command; both must agree and change nothing."""
        try:
            check_txn(request, self.machine.limits)
            reply = b"".join(self.machine.read_txn(self.transaction, request))
            answer: rpc_pb2.TxnResponse | Status = rpc_pb2.TxnResponse.FromString(reply)
            assert answer.SerializeToString() == reply, "not as protobuf writes it"
        except Status as status:
            answer = status
        before = self.machine.current_revision(self.transaction)
        (result,) = self.apply((Kind.TXN, 0, 0, request.SerializeToString()))
        assert self.machine.current_revision(self.transaction) == before
        if (result.code, result.text) == TOO_MUCH_TO_READ:  # only what is applied has a budget
            raise TOO_MUCH_TO_READ.status()
        if isinstance(answer, Status):
            assert (result.code, result.text) == (answer.code, answer.text)
            raise answer
        assert rpc_pb2.TxnResponse.FromString(result.body) == answer
        return answer

    def _execute(self, kind: Kind, request: Message) -> bytes:
        (result,) = self.apply((kind, 0, 0, request.SerializeToString()))
        assert result.outcome is Outcome.DEFINITE
        if result.code:
            assert not result.body
            raise Status(result.code, result.text)
        return result.body


def events_from(
    reader: Reader, first: int, last: int | None = None, *, wants_prev: bool = False
) -> list[tuple[int, list[kv_pb2.Event]]]:
    """The events as objects, by revision."""
    changes = read_changes(reader, first, last, wants_prev=wants_prev)
    return [
        (revision, [kv_pb2.Event.FromString(change.with_prev or change.event) for change in together])
        for revision, together in groupby(changes, lambda change: change.revision)
    ]


def named(applied: Applied) -> list[Result]:
    """The results, with names for their fields."""
    results = [result for each in applied.results for result in one_by_one(each)]
    return [Result(*fields)._replace(outcome=Outcome(fields[5])) for fields in results]


def one_by_one(results: GroupResults) -> Sequence[ResultFields]:
    return results.results() if isinstance(results, Written) else results


def group_of(kind: int | None, session: int, sequence: int, request: bytes) -> Group:
    if kind is None:
        return Group.of(session, sequence, ())
    return Group.of(session, 0, (Command(kind, sequence, request),))


def put(key: bytes, value: bytes = b"") -> bytes:
    return rpc_pb2.PutRequest(key=key, value=value).SerializeToString()


def replay(log: Sequence[Entry], limits: Limits = LIMITS) -> Replica:
    """Another replica that applies the same log."""
    other = Replica(limits)
    for entry in log:
        other.apply_entry(entry)
    return other
