"""What a request must answer and change at a given revision. It shares no code with the state machine.

Ranges know `revision`, `limit` and `count_only`, puts `lease` and `prev_kv`, deletes `prev_kv`.
"""

import operator

from google.protobuf.message import Message

from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from tests.harness.histories.revisions import Keys, Revisions, apply, deletion, in_range

WRITES = (rpc.PutRequest, rpc.DeleteRangeRequest, rpc.TxnRequest)
KEY_REQUESTS = (rpc.RangeRequest, *WRITES)

RELATIONS = {
    rpc.Compare.EQUAL: operator.eq,
    rpc.Compare.NOT_EQUAL: operator.ne,
    rpc.Compare.GREATER: operator.gt,
    rpc.Compare.LESS: operator.lt,
}
COMPARED_FIELDS = {
    rpc.Compare.VERSION: "version",
    rpc.Compare.CREATE: "create_revision",
    rpc.Compare.MOD: "mod_revision",
    rpc.Compare.VALUE: "value",
    rpc.Compare.LEASE: "lease",
}


class Execution:
    """The `response`, without headers, and the `events` of a request that finds the store at `revision`."""

    def __init__(self, request: Message, revisions: Revisions, revision: int) -> None:
        self._revisions, self._revision = revisions, revision
        self._keys = dict(revisions.keys[revision])
        self.events: list[Event] = []
        self.response = self._execute(request)

    def _execute(self, request: Message) -> Message:
        match request:
            case rpc.RangeRequest():
                return self._range(request)
            case rpc.PutRequest():
                return self._put(request)
            case rpc.DeleteRangeRequest():
                return self._delete(request)
        return self._transaction(request)

    def _range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        keys = self._revisions.keys.get(request.revision, {}) if request.revision else self._keys
        found = _selected(keys, request)
        if request.count_only:
            return rpc.RangeResponse(count=len(found))
        shown = found[: request.limit or None]
        return rpc.RangeResponse(kvs=shown, count=len(found), more=len(shown) < len(found))

    def _put(self, request: rpc.PutRequest) -> rpc.PutResponse:
        before = self._keys.get(request.key)
        after = KeyValue(
            key=request.key,
            value=request.value,
            lease=request.lease,
            create_revision=before.create_revision if before else self._revision + 1,
            mod_revision=self._revision + 1,
            version=before.version + 1 if before else 1,
        )
        self._change(Event(type=Event.PUT, kv=after))
        return rpc.PutResponse(prev_kv=before if request.prev_kv else None)

    def _delete(self, request: rpc.DeleteRangeRequest) -> rpc.DeleteRangeResponse:
        found = _selected(self._keys, request)
        for pair in found:
            self._change(deletion(pair.key, self._revision + 1))
        return rpc.DeleteRangeResponse(deleted=len(found), prev_kvs=found if request.prev_kv else ())

    def _transaction(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        response = rpc.TxnResponse(succeeded=all(map(self._holds, request.compare)))
        for step in request.success if response.succeeded else request.failure:
            name = step.WhichOneof("request").replace("request", "response")
            response.responses.add(**{name: self._execute(content(step))})
        return response

    def _holds(self, compare: rpc.Compare) -> bool:
        found = _selected(self._revisions.keys[self._revision], compare)
        if not found and compare.target == rpc.Compare.VALUE:
            return False
        name, relation = COMPARED_FIELDS[compare.target], RELATIONS[compare.result]
        return all(relation(getattr(pair, name), getattr(compare, name)) for pair in found or [KeyValue()])

    def _change(self, event: Event) -> None:
        self.events.append(event)
        apply(event, self._keys)


def _selected(keys: Keys, request: Message) -> list[KeyValue]:
    return [keys[key] for key in sorted(keys) if in_range(key, request.key, request.range_end)]


def content(step: rpc.RequestOp | rpc.ResponseOp) -> Message:
    """Return the request or response that a step of a transaction wraps."""
    return getattr(step, step.WhichOneof("request" if isinstance(step, rpc.RequestOp) else "response"))


def reports_change(response: Message) -> bool:
    match response:
        case rpc.TxnResponse():
            return any(reports_change(content(step)) for step in response.responses)
        case rpc.DeleteRangeResponse():
            return response.deleted > 0
    return isinstance(response, rpc.PutResponse)


def without_headers(response: Message) -> Message:
    copy = type(response)()
    copy.CopyFrom(response)
    copy.ClearField("header")
    for step in getattr(copy, "responses", ()):
        content(step).CopyFrom(without_headers(content(step)))
    return copy
