"""The ways of a generator to a server: our session stream, or etcd's unary calls, by our transport or by
grpcio.

All offer `put` and `get` of one key. etcd's calls work against etcd as well as against raftd and proxyd.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import trio
from google.protobuf.descriptor import MethodDescriptor

from bench.config import FILL_BATCH_BYTES, FILL_BATCH_KEYS, FILL_WRITERS, PROBE_TIMEOUT_S
from bench.flags import first_error
from bench.generator.keys import KEY_PREFIX, key_at
from bench.generator.workload import Workload
from clientctl.client import Client
from clientctl.connection.endpoints import parse_endpoint
from clientctl.connection.link import KV, SESSION, Link, dialling
from clientctl.errors import KeyValueError, NotDone
from clientctl.requests import prefix_end, put_request, range_request, txn_request
from raftd.shared import errors
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, TxnRequest
from raftd.shared.session_stream.messages import Kind, Read, encode_request, read_results_of
from raftd.shared.transport.stream import StreamEnded


class OperationFailed(Exception):
    """`text` names the error as errors are counted. `not_done` is True if the server surely changed
    nothing."""

    def __init__(self, text: str, *, not_done: bool = False) -> None:
        super().__init__(text)
        self.text = text
        self.not_done = not_done


class NoServer(Exception):
    """No server is there for the run; the text is one line for the user."""


Ended = Callable[[bytes | Exception], None]
"""Called at the end of an operation, with the serialized reply, or with the error in the words by which
errors are counted."""


class Writer(Protocol):
    """A connection that only writes."""

    async def put(self, key: bytes, value: bytes) -> int:
        """Returns the revision. Raises OperationFailed."""


class Connection(Writer, Protocol):
    """One connection to a server, used by any number of clients at once."""

    can_begin: bool
    """True if operations can do without a task."""

    async def get(self, key: bytes) -> None:
        """Raises OperationFailed."""

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Ended]]) -> int:
        """Put `value` under each key without a task. `ended` may begin further operations. Return how many
        were begun, from the first on; the others have to be awaited."""

    def begin_gets(self, gets: Sequence[tuple[bytes, Ended]]) -> int:
        """Do the same for reading each key."""


class SessionConnection:
    """The client library: one session, one stream, exactly-once writes."""

    can_begin = True

    def __init__(self, client: Client, workload: Workload) -> None:
        self._client = client
        self._consistency = workload.consistency
        self._range = range_request(b"", consistency=workload.consistency).SerializeToString()
        self._value = b""
        self._put = b""

    # The key is field 1 of both requests. Message objects would cost more than everything else here.

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Ended]]) -> int:
        if value is not self._value:
            self._value, self._put = value, put_request(b"", value).SerializeToString()
        rest = self._put
        writes = [(b"\n%c%b%b" % (len(key), key, rest), ended) for key, ended in puts]
        return self._client.begin_writes(Kind.PUT, writes)

    def begin_gets(self, gets: Sequence[tuple[bytes, Ended]]) -> int:
        rest = self._range
        return self._client.begin_reads([(b"\n%c%b%b" % (len(key), key, rest), ended) for key, ended in gets])

    async def put(self, key: bytes, value: bytes) -> int:
        try:
            return (await self._client.put(key, value)).header.revision
        except KeyValueError as error:
            raise _failed(error) from None

    async def get(self, key: bytes) -> None:
        try:
            await self._client.get(key, consistency=self._consistency)
        except KeyValueError as error:
            raise _failed(error) from None


class Channel(Protocol):
    """Makes unary calls to one server."""

    async def unary(self, method: MethodDescriptor, request: Any, *, timeout: float | None = None) -> Any:
        """Raises Status."""


class EtcdConnection:
    """etcd's plain calls. A call is sent once; after one that found no serving server, the next goes to the
    next endpoint, as with a stock client."""

    can_begin = False

    def __init__(self, channels: Sequence[Channel], workload: Workload) -> None:
        self._channels = channels
        self._timeout_s = workload.timeout_s
        self._serializable = workload.consistency == "serializable"
        self._turn = 0

    async def put(self, key: bytes, value: bytes) -> int:
        turn = self._turn
        channel = self._channels[turn % len(self._channels)]
        try:
            reply: PutResponse = await channel.unary(
                KV["Put"], PutRequest(key=key, value=value), timeout=self._timeout_s
            )
        except Status as status:
            raise self._refused(status, turn) from None
        return reply.header.revision

    async def get(self, key: bytes) -> None:
        turn = self._turn
        request = RangeRequest(key=key, serializable=self._serializable)
        try:
            await self._channels[turn % len(self._channels)].unary(
                KV["Range"], request, timeout=self._timeout_s
            )
        except Status as status:
            raise self._refused(status, turn) from None

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Ended]]) -> int:
        return 0

    def begin_gets(self, gets: Sequence[tuple[bytes, Ended]]) -> int:
        return 0

    def _refused(self, status: Status, turn: int) -> OperationFailed:
        if status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and turn == self._turn:
            self._turn += 1
        name = CODE_NAMES[status.code] if 0 <= status.code < len(CODE_NAMES) else f"code {status.code}"
        not_done = status.outcome == errors.NOT_DONE_OUTCOME
        return OperationFailed(f"{name}: {status.text}", not_done=not_done)


def _failed(error: KeyValueError) -> OperationFailed:
    return OperationFailed(str(error), not_done=isinstance(error, NotDone))


def turned_endpoints(workload: Workload) -> Iterator[tuple[str, ...]]:
    """Return the endpoints for each connection of this process: each begins with another one."""
    for number in range(workload.connections):
        first = (workload.worker + number * workload.workers) % len(workload.endpoints)
        yield workload.endpoints[first:] + workload.endpoints[:first]


def _dial_of(workload: Workload) -> Callable[[str], AbstractAsyncContextManager[Channel]]:
    if workload.protocol != "grpcio":
        return dialling(workload.tls)
    from bench.generator.grpcio_channel import dial_grpcio  # grpcio's threads would disturb other runs

    return partial(dial_grpcio, workload.tls)


@asynccontextmanager
async def open_connections(workload: Workload) -> AsyncIterator[list[Connection]]:
    """Open as many connections as the workload says; they begin with different endpoints, if there are
    several."""
    async with AsyncExitStack() as stack:
        opened: list[Connection] = []
        dial = _dial_of(workload)
        for endpoints in turned_endpoints(workload):
            if workload.protocol == "session":
                client = await stack.enter_async_context(
                    Client(endpoints, timeout=workload.timeout_s, tls=workload.tls)
                )
                opened.append(SessionConnection(client, workload))
            else:
                channels = [
                    await stack.enter_async_context(dial(parse_endpoint(endpoint))) for endpoint in endpoints
                ]
                opened.append(EtcdConnection(channels, workload))
        yield opened


@dataclass(frozen=True, slots=True)
class _Probe:
    """The answer of one endpoint; `trouble` is empty if it can be used."""

    trouble: str
    is_foreign: bool = False


async def check_endpoints(workload: Workload) -> list[str]:
    """Return problems with endpoints that the run can do without. Raises NoServer if no endpoint serves, or
    one does not know the protocol."""
    probes: dict[str, _Probe] = {}

    async def ask(endpoint: str) -> None:
        probes[endpoint] = await _ask(endpoint, workload)

    async with trio.open_nursery() as nursery:
        for endpoint in workload.endpoints:
            nursery.start_soon(ask, endpoint)
    for probe in probes.values():
        if probe.is_foreign:
            raise NoServer(probe.trouble)
    troubles = [probe.trouble for probe in probes.values() if probe.trouble]
    if len(troubles) == len(probes):
        raise NoServer("; ".join(troubles))
    return troubles


async def _ask(endpoint: str, workload: Workload) -> _Probe:
    ask = _ask_for_session if workload.protocol == "session" else _ask_for_range
    with trio.move_on_after(PROBE_TIMEOUT_S):
        try:
            async with dialling(workload.tls)(parse_endpoint(endpoint)) as channel:
                return await ask(endpoint, channel)
        except StreamEnded:
            return _Probe(f"{endpoint} ended the session stream without an answer")
        except Status as status:
            return _Probe(f"no server of ours or etcd's at {endpoint}: {status.text}")
    return _Probe(f"{endpoint} did not answer within {PROBE_TIMEOUT_S:g} s")


_PROBED = RangeRequest(key=b"health")


async def _ask_for_session(endpoint: str, channel: Link) -> _Probe:
    """Raises Status, StreamEnded."""
    try:
        async with channel.stream(SESSION["Stream"]) as stream:
            await stream.send(encode_request(reads=[Read(1, _PROBED.SerializeToString())]))
            answers = await stream.receive_all()
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        other = await _ask_for_range(endpoint, channel)
        if other.is_foreign:
            return other
        text = f"{endpoint} does not speak the session protocol (an etcd?); use --protocol etcd"
        return _Probe(text, is_foreign=True)
    for _, code, text, _ in read_results_of(answers[0]):
        if code != errors.OK:
            return _Probe(f"{endpoint} cannot serve: {text}")
    return _Probe("")


async def _ask_for_range(endpoint: str, channel: Link) -> _Probe:
    """Raises Status."""
    try:
        await channel.unary(KV["Range"], _PROBED)
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        return _Probe(f"{endpoint} does not serve clients (a peer address?)", is_foreign=True)
    return _Probe("")


async def fill(workload: Workload, on_written: Callable[[int], None] | None = None) -> int:
    """Write the keys of the key space unless all are there; return how many were written. `on_written` is
    told of each batch. Raises NoServer."""
    request = range_request(KEY_PREFIX, prefix_end(KEY_PREFIX), count_only=True)
    batch = max(1, min(FILL_BATCH_KEYS, FILL_BATCH_BYTES // max(1, workload.value_size)))
    batches = iter(
        range(first, min(first + batch, workload.key_space)) for first in range(0, workload.key_space, batch)
    )
    value = bytes(workload.value_size)

    async def write(client: Client) -> None:
        # The writers share the iterator: each takes the next batch.
        for indexes in batches:
            await client.execute_txn(_puts(indexes, value))
            if on_written is not None:
                on_written(len(indexes))

    failure: str | None = None
    try:
        # The client library falls back to etcd's calls by itself.
        async with Client(workload.endpoints, timeout=workload.timeout_s, tls=workload.tls) as client:
            if (await client.execute_range(request)).count >= workload.key_space:
                return 0
            async with trio.open_nursery() as nursery:
                for _ in range(FILL_WRITERS):
                    nursery.start_soon(write, client)
    except* KeyValueError as group:
        failure = first_error(group)
    if failure is not None:
        raise NoServer(f"the keys to be read could not be written: {failure}")
    return workload.key_space


def _puts(indexes: range, value: bytes) -> TxnRequest:
    return txn_request([], [put_request(key_at(index), value) for index in indexes])
