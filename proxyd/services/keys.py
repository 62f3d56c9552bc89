"""raftd's Keys service: browses keys as folders, and reverts them to earlier revisions.

It uses etcd's API with the caller's credentials, so it can read and change only what the caller may.
"""

from clientctl.folders import folders
from clientctl.history import Differences
from clientctl.keys import Duration, Keys
from clientctl.undelete import Parts, Scope, Selection, take_back_part
from raftd.serving.frontend.kv import KV
from raftd.serving.transport.local_calls import invoke
from raftd.serving.transport.service import Service
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import keys_pb2
from raftd.shared.pb.rpc_pb2 import RangeRequest, RangeResponse, TxnRequest, TxnResponse
from raftd.shared.transport.call import Call

_KEYS = keys_pb2.DESCRIPTOR.services_by_name["Keys"]


class _CallersKeys(Keys):
    """The KV interface, on behalf of one caller. The methods raise Status rather than `NotDone`."""

    def __init__(self, kv: KV, call: Call) -> None:
        self._kv = kv
        self._call = call
        self.has_written = False

    async def execute_range(
        self, request: RangeRequest, *, min_revision: int = 0, timeout: Duration | None = None
    ) -> RangeResponse:
        reply = await invoke(self._kv.range, request.SerializeToString(), self._call)
        return RangeResponse.FromString(bytes(reply))

    async def execute_txn(self, request: TxnRequest, *, timeout: Duration | None = None) -> TxnResponse:
        reply = TxnResponse.FromString(
            bytes(await invoke(self._kv.txn, request.SerializeToString(), self._call))
        )
        self.has_written |= reply.succeeded and not all(
            operation.HasField("request_range") for operation in request.success
        )
        return reply


class KeysService:
    """Handlers of raftd.keys.Keys."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv

    def service(self) -> Service:
        return Service(_KEYS, {"Folders": self.folders, "Changed": self.changed, "TakeBack": self.take_back})

    async def folders(self, request: keys_pb2.FoldersRequest, call: Call) -> keys_pb2.FoldersResponse:
        page = await folders(
            _CallersKeys(self._kv, call),
            request.prefix,
            separator=request.separator,
            start=request.start,
            revision=request.revision,
        )
        entries = [
            keys_pb2.Entry(name=entry.name, count=entry.count, mod_revision=entry.mod_revision)
            for entry in page.entries
        ]
        return keys_pb2.FoldersResponse(entries=entries, next=page.next or b"")

    async def changed(self, request: keys_pb2.ChangedRequest, call: Call) -> keys_pb2.ChangedResponse:
        parts = self._parts(request, call)
        part = await anext(parts, None)
        return keys_pb2.ChangedResponse(
            revision=parts.revision,
            keys=[] if part is None else _changed_keys(part),
            next=parts.next_key or b"",
            leased=parts.leased,
        )

    async def take_back(self, request: keys_pb2.TakeBackRequest, call: Call) -> keys_pb2.TakeBackResponse:
        keys = _CallersKeys(self._kv, call)
        parts = self._parts(request, call)
        if (part := await anext(parts, None)) is None:
            return keys_pb2.TakeBackResponse(succeeded=True)
        try:
            skipped = await take_back_part(keys, part)
        except Status as failed:  # a part may take several transactions
            raise (failed.with_outcome(Outcome.UNKNOWN) if keys.has_written else failed) from None
        return keys_pb2.TakeBackResponse(
            succeeded=not skipped,
            next=parts.next_key or b"",
            reverted=len(part.keys) - skipped,
            skipped=skipped,
        )

    def _parts(self, request: keys_pb2.ChangedRequest | keys_pb2.TakeBackRequest, call: Call) -> Parts:
        scope = Scope.DELETION if request.only_deleted else Scope.EXACT
        selection = Selection(
            request.key,
            request.range_end,
            request.past_revision,
            scope,
            request.with_leased,
            request.revision,
        )
        return Parts(_CallersKeys(self._kv, call), selection)


def _changed_keys(found: Differences) -> list[keys_pb2.ChangedKey]:
    return [
        keys_pb2.ChangedKey(
            key=difference.key, was_there=difference.past is not None, is_there=difference.present is not None
        )
        for difference in found.keys
    ]
