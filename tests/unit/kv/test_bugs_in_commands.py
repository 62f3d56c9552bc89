"""An unexpected error of this program while a command is applied: it ends one request, not the cluster."""

import pytest

from raftd.kv.apply import _EXECUTORS, INTERNAL_ERROR_TEXT
from raftd.kv.schema.log_entry import Kind
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from tests.support.kv.replica import Replica, put, replay

LEASE = rpc_pb2.LeaseGrantRequest(ID=7, TTL=60).SerializeToString()


def revoke(lease):
    return rpc_pb2.LeaseRevokeRequest(ID=lease).SerializeToString()


def filled():
    """A replica with keys, two of them on a lease, and a session."""
    replica = Replica()
    session = replica.register()
    replica.apply((Kind.LEASE_GRANT, 0, 1, LEASE))
    for key in (b"a", b"b"):
        request = rpc_pb2.PutRequest(key=key, value=b"old", lease=7).SerializeToString()
        replica.apply((Kind.PUT, 0, 1, request))
    replica.apply((Kind.PUT, 0, 1, put(b"c", b"old")))
    return replica, session


def txn(*operations):
    request = rpc_pb2.TxnRequest()
    for operation in operations:
        request.success.add(**operation)
    return request.SerializeToString()


COMMANDS = {
    "put": (Kind.PUT, rpc_pb2.PutRequest(key=b"a", value=b"new", prev_kv=True).SerializeToString()),
    "delete": (Kind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"z").SerializeToString()),
    "txn": (
        Kind.TXN,
        txn(
            {"request_put": rpc_pb2.PutRequest(key=b"new", value=b"1")},
            {"request_delete_range": rpc_pb2.DeleteRangeRequest(key=b"a")},
            {"request_put": rpc_pb2.PutRequest(key=b"b", value=b"2")},
        ),
    ),
    "grant": (Kind.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(ID=8, TTL=60).SerializeToString()),
    "revoke": (Kind.LEASE_REVOKE, revoke(7)),
    "compact": (Kind.COMPACT, rpc_pb2.CompactionRequest(revision=3).SerializeToString()),
}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("error", [AssertionError, KeyError, TypeError, RecursionError])
def test_a_command_that_fails_unexpectedly_changes_nothing(command, error, monkeypatch):
    kind, request = COMMANDS[command]
    replica, _ = filled()
    execute = _EXECUTORS[kind]

    def fail_after_all_changes(execution, data):
        body = execute(execution, data)
        if data == request:
            raise error(f"at {object()}")
        return body

    with monkeypatch.context() as patch:
        patch.setitem(_EXECUTORS, kind, fail_after_all_changes)
        before = replica.tables()
        (result,) = replica.apply((kind, 0, 5, request))
        assert (result.code, result.text) == (errors.UNKNOWN, f"{INTERNAL_ERROR_TEXT} ({error.__name__})")
        assert replica.tables() == before
        assert replay(replica.log).tables() == before
    (result,) = replica.apply((kind, 0, 5, request))
    assert result.code == errors.OK
    assert replica.tables() != before


def test_the_other_commands_of_the_entry_are_executed(monkeypatch):
    replica, session = filled()

    def fail(execution, data):
        raise AssertionError

    monkeypatch.setitem(_EXECUTORS, Kind.TXN, fail)
    results = replica.apply(
        (Kind.PUT, session, 1, put(b"x", b"1")),
        (Kind.TXN, session, 2, txn()),
        (Kind.PUT, session, 3, put(b"x", b"2")),
    )
    assert [result.code for result in results] == [errors.OK, errors.UNKNOWN, errors.OK]
    (pair,) = replica.call(rpc_pb2.RangeRequest(key=b"x")).kvs
    assert (pair.value, pair.version) == (b"2", 2)
    (again,) = replica.apply((Kind.TXN, session, 2, txn()))
    assert again.code == errors.UNKNOWN, "the result stays, though the command would succeed now"


def test_errors_that_are_local_to_a_node_stop_the_node(monkeypatch):
    """Replicas would differ if a node that lacks memory continued without the command."""
    replica, _ = filled()

    def fail(execution, data):
        raise MemoryError

    monkeypatch.setitem(_EXECUTORS, Kind.TXN, fail)
    with pytest.raises(MemoryError):
        replica.apply((Kind.TXN, 0, 1, txn()))
