"""Generates load through raftd's client library, which uses the session stream."""

from collections.abc import Sequence

from bench.generator.operations import Callback, OperationFailed
from bench.generator.workload import Workload
from clientctl.client import Client
from clientctl.errors import KeyValueError, NotDone
from clientctl.requests import put_request, range_request
from raftd.shared import errors
from raftd.shared.session.messages import Kind


class SessionConnection:
    """One client, and thus one session and one stream. Its writes are executed exactly once."""

    can_begin = True

    def __init__(self, client: Client, workload: Workload) -> None:
        self._client = client
        self._consistency = workload.consistency
        # A request is the key, followed by fields that are the same each time. These are serialized once.
        self._rest_of_get = range_request(b"", consistency=workload.consistency).SerializeToString()
        self._rest_of_put = b""
        self._value = b""
        """The value in `_rest_of_put`."""

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        if value is not self._value:
            self._value, self._rest_of_put = value, put_request(b"", value).SerializeToString()
        return self._client.begin_writes(Kind.PUT, _requests(puts, self._rest_of_put))

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        return self._client.begin_reads(_requests(gets, self._rest_of_get))

    async def put(self, key: bytes, value: bytes) -> int:
        try:
            return (await self._client.put(key, value)).header.revision
        except KeyValueError as error:
            raise _failed(error) from None

    async def get(self, key: bytes) -> bool:
        try:
            return bool((await self._client.get(key, consistency=self._consistency)).kvs)
        except KeyValueError as error:
            raise _failed(error) from None


def _requests(keys: Sequence[tuple[bytes, Callback]], rest: bytes) -> list[tuple[bytes, Callback]]:
    """Replace each key by a serialized request. Building protobuf messages would dominate the generator's CPU
    time, so the key is encoded by hand: the tag of field 1, a length of one byte, and the key."""
    return [(b"\n%c%b%b" % (len(key), key, rest), callback) for key, callback in keys]


def _failed(error: KeyValueError) -> OperationFailed:
    reason = errors.root_cause(error.as_status()).reason
    return OperationFailed(str(error), not_done=isinstance(error, NotDone), reason=reason)
