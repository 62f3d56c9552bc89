"""A load generator's connections: the session stream, or etcd's unary calls over our transport or grpcio.

All offer single-key `put` and `get`. etcd's calls work against etcd, raftd and proxyd.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, cast

import trio
from google.protobuf.descriptor import MethodDescriptor

from bench.config import HEAD_START_S, PROBE_TIMEOUT_S
from bench.generator.keys import key_at
from bench.generator.workload import Workload
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.client import Client
from clientctl.connection.endpoint_race import EndpointRace
from clientctl.connection.link import KV, Dial, Link
from clientctl.errors import KeyValueError, NotDone
from clientctl.requests import put_request, range_request
from raftd.shared import errors
from raftd.shared.errors import CODE_NAMES, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse
from raftd.shared.reasons import Reason
from raftd.shared.session.codec import encode_request, read_results_of
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.messages import Kind, Read
from raftd.shared.transport.stream import StreamEnded
lazy from bench.generator.grpcio_channel import dial_grpcio  # grpcio's threads would disturb other runs


class OperationFailed(Exception):
    """An operation failed. Errors are counted by `text`. `not_done` is True if it certainly had no effect."""

    def __init__(self, text: str, *, not_done: bool = False, reason: Reason | None = None) -> None:
        super().__init__(text)
        self.text = text
        self.not_done = not_done
        self.reason = reason


class NoServer(Exception):
    """No usable server is available for the run. The text is a one-line message for the user."""


class Denied(NoServer):
    """The user lacks the permission for the workload's keys."""


class IsEtcd(NoServer):
    """A server answers etcd's calls, but the workload's protocol is the session."""


Callback = Callable[[bytes | Exception], None]
"""A callback that receives an operation's serialized reply, or its error, which is counted by its text."""


class Writer(Protocol):
    """A connection that only writes."""

    async def put(self, key: bytes, value: bytes) -> int:
        """Put a key and return the revision. Raises OperationFailed."""


class Connection(Writer, Protocol):
    """One connection to a server, used by any number of clients at once."""

    can_begin: bool
    """True if the connection supports callback-based operations, which need no task."""

    async def get(self, key: bytes) -> bool:
        """Read a key, and return whether it exists. Raises OperationFailed."""

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        """Start a callback-based put of `value` for each key. Callbacks may start more operations. Return how
        many were started, in order; the rest must be awaited with `put`."""

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        """Like `begin_puts`, for reads."""


class SessionConnection:
    """The client library: one session, one stream, exactly-once writes."""

    can_begin = True

    def __init__(self, client: Client, workload: Workload) -> None:
        self._client = client
        self._consistency = workload.consistency
        self._range = range_request(b"", consistency=workload.consistency).SerializeToString()
        self._value = b""
        self._put = b""

    # Requests are encoded by hand (the key is field 1 of both), because message objects would dominate the
    # cost.

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        if value is not self._value:
            self._value, self._put = value, put_request(b"", value).SerializeToString()
        rest = self._put
        writes = [(b"\n%c%b%b" % (len(key), key, rest), ended) for key, ended in puts]
        return self._client.begin_writes(Kind.PUT, writes)

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        rest = self._range
        return self._client.begin_reads([(b"\n%c%b%b" % (len(key), key, rest), ended) for key, ended in gets])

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


class Channel(Protocol):
    """Makes unary calls to one server."""

    async def unary(self, method: MethodDescriptor, request: Any, *, timeout: float | None = None) -> Any:
        """Call a method. Raises Status."""


class EtcdConnection:
    """Uses etcd's unary calls. A call is never retried; if its server is unavailable, the next call goes to
    the next endpoint, as with a client that uses one endpoint at a time."""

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

    async def get(self, key: bytes) -> bool:
        turn = self._turn
        request = RangeRequest(key=key, serializable=self._serializable)
        try:
            reply: RangeResponse = await self._channels[turn % len(self._channels)].unary(
                KV["Range"], request, timeout=self._timeout_s
            )
        except Status as status:
            raise self._refused(status, turn) from None
        return bool(reply.kvs)

    def begin_puts(self, value: bytes, puts: Sequence[tuple[bytes, Callback]]) -> int:
        return 0

    def begin_gets(self, gets: Sequence[tuple[bytes, Callback]]) -> int:
        return 0

    def _refused(self, status: Status, turn: int) -> OperationFailed:
        if status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED) and turn == self._turn:
            self._turn += 1
        name = CODE_NAMES[status.code] if 0 <= status.code < len(CODE_NAMES) else f"code {status.code}"
        not_done = status.known_outcome == Outcome.NOT_DONE
        return OperationFailed(f"{name}: {status.text}", not_done=not_done, reason=status.reason)


def _failed(error: KeyValueError) -> OperationFailed:
    reason = errors.root_cause(error.as_status()).reason
    return OperationFailed(str(error), not_done=isinstance(error, NotDone), reason=reason)


def rotated_endpoints(workload: Workload) -> Iterator[tuple[str, ...]]:
    """Yield the endpoint list for each connection of this process, rotated so that each starts with a
    different one."""
    for number in range(workload.connections):
        first = (workload.worker + number * workload.workers) % len(workload.endpoints)
        yield workload.endpoints[first:] + workload.endpoints[:first]


def _dial_of(workload: Workload) -> Callable[[str], AbstractAsyncContextManager[Channel]]:
    if workload.protocol != "grpcio":
        return workload.credentials.dialling()
    return workload.credentials.dialling(cast(Dial, partial(dial_grpcio, workload.tls)))  # it has no streams


def _race_of(workload: Workload) -> EndpointRace:
    return EndpointRace(workload.endpoints, workload.credentials.dialling(), head_start_s=HEAD_START_S)


@asynccontextmanager
async def open_connections(workload: Workload) -> AsyncIterator[list[Connection]]:
    """Open the workload's connections, spread across its endpoints."""
    async with AsyncExitStack() as stack:
        opened: list[Connection] = []
        dial, race = _dial_of(workload), _race_of(workload)
        for endpoints in rotated_endpoints(workload):
            if workload.protocol == "session":
                client = await stack.enter_async_context(
                    workload.credentials.client(endpoints, workload.timeout_s)
                )
                client.race.head_start_s = HEAD_START_S
                opened.append(SessionConnection(client, workload))
            else:
                channels = [
                    await stack.enter_async_context(dial(parse_endpoint(endpoint)))
                    for endpoint in await race.live_first(endpoints)
                ]
                opened.append(EtcdConnection(channels, workload))
        yield opened


@dataclass(frozen=True, slots=True)
class _Probe:
    """The result of probing one endpoint. `trouble` is empty if it is usable."""

    trouble: str
    is_fatal: bool = False
    is_etcd: bool = False
    is_denied: bool = False


async def check_endpoints(workload: Workload) -> list[str]:
    """Probe the endpoints, and return warnings for those that are down. Raises NoServer if none serves, or if
    one does not speak the protocol, or may not be called in plaintext."""
    probes: dict[str, _Probe] = {}

    async def ask(endpoint: str) -> None:
        probes[endpoint] = await _probe(endpoint, workload)

    async with trio.open_nursery() as nursery:
        for endpoint in workload.endpoints:
            nursery.start_soon(ask, endpoint)
    for probe in probes.values():
        if probe.is_fatal:
            raise (IsEtcd if probe.is_etcd else NoServer)(probe.trouble)
    troubles = [probe.trouble for probe in probes.values() if probe.trouble]
    if len(troubles) == len(probes):
        is_denied = any(probe.is_denied for probe in probes.values())
        raise (Denied if is_denied else NoServer)("; ".join(troubles))
    return troubles


async def _probe(endpoint: str, workload: Workload) -> _Probe:
    ask = _probe_session if workload.protocol == "session" else _probe_range
    request = RangeRequest(key=key_at(0, workload.key_prefix), count_only=True)
    with trio.move_on_after(PROBE_TIMEOUT_S):
        try:
            async with workload.credentials.dialling()(parse_endpoint(endpoint)) as channel:
                _race_of(workload).enter(channel)
                return await ask(endpoint, channel, request)
        except StreamEnded:
            return _Probe(f"{endpoint} ended the session stream without an answer")
        except Status as status:
            if errors.is_etcd_error(status):
                return _refusal(endpoint, status)
            if status.reason is Reason.CERTIFICATE_REQUIRED:
                return _Probe(f"{endpoint} requires a client certificate; give --cert and --key")
            return _Probe(
                f"no raftd, proxyd or etcd server at {endpoint}: {status.text}",
                is_fatal=status.reason is Reason.PLAINTEXT_FORBIDDEN,
            )
    return _Probe(f"{endpoint} did not answer within {PROBE_TIMEOUT_S:g} s")


def _refusal(endpoint: str, status: Status) -> _Probe:
    trouble = f"{endpoint} cannot serve: {status.text}"
    if errors.PERMISSION_DENIED_ERROR.matches(status):
        return _Probe(
            f"{trouble}; give a --prefix that this user may write, or another --user", is_denied=True
        )
    return _Probe(f"{trouble}; give --user NAME" if errors.USER_EMPTY.matches(status) else trouble)


async def _probe_session(endpoint: str, channel: Link, request: RangeRequest) -> _Probe:
    """Probe with a read on a session stream. Raises Status, StreamEnded."""
    try:
        async with channel.stream(SESSION_STREAM) as stream:
            await stream.send(encode_request(reads=[Read(1, request.SerializeToString())]))
            answers = await stream.receive_all()
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        other = await _probe_range(endpoint, channel, request)
        if other.is_fatal:
            return other
        text = f"{endpoint} does not speak the session protocol (an etcd?); use --protocol etcd"
        return _Probe(text, is_fatal=True, is_etcd=True)
    for result in read_results_of(answers[0]):
        if result.code != errors.OK:
            return _refusal(endpoint, result.status())
    return _Probe("")


async def _probe_range(endpoint: str, channel: Link, request: RangeRequest) -> _Probe:
    """Probe with a unary read. Raises Status."""
    try:
        await channel.unary(KV["Range"], request)
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        return _Probe(f"{endpoint} does not serve clients (a peer address?)", is_fatal=True)
    return _Probe("")
