"""Events and calls from which the tests of the checks assemble histories."""

from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from tests.harness.histories.records import Call, Outcome
from tests.harness.histories.revisions import deletion

LEASE, TTL = 7, 10


def stored(key, value, revision, created=None, version=1, lease=0):
    numbers = {"create_revision": created or revision, "mod_revision": revision, "version": version}
    return Event(kv=KeyValue(key=key, value=value, lease=lease, **numbers))


def answered(request, response, revision, at):
    """A call that takes one second."""
    response.header.revision = revision
    return Call("c", request, at, at + 1, Outcome.ANSWERED, response)


def request_for(event):
    return rpc.PutRequest(key=event.kv.key, value=event.kv.value, lease=event.kv.lease)


def put(event, at):
    return answered(request_for(event), rpc.PutResponse(), event.kv.mod_revision, at)


def get(event, revision, at, **options):
    response = rpc.RangeResponse(kvs=[event.kv], count=1) if event else rpc.RangeResponse()
    return answered(rpc.RangeRequest(key=b"a", **options), response, revision, at)


def renew(at, ttl=TTL):
    return answered(rpc.LeaseKeepAliveRequest(ID=LEASE), rpc.LeaseKeepAliveResponse(ID=LEASE, TTL=ttl), 2, at)


A1, A2, B = stored(b"a", b"1", 2), stored(b"a", b"2", 3, 2, 2), stored(b"b", b"3", 3)
A1_AGAIN, A_GONE = stored(b"a", b"1", 3, 2, 2), deletion(b"a", 3)
LEASED, LEASED_B = stored(b"a", b"1", 2, lease=LEASE), stored(b"b", b"2", 3, lease=LEASE)
GRANT = answered(rpc.LeaseGrantRequest(TTL=TTL), rpc.LeaseGrantResponse(ID=LEASE, TTL=TTL), 1, 0)
HELD, TWO_PUTS = [GRANT, put(LEASED, 2)], [put(A1, 0), put(A2, 2)]
