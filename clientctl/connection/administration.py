"""Administrative operations: status, health, membership, alarms and snapshots."""

import hashlib
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from typing import Any, Final, NamedTuple

import trio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from clientctl.arguments.durations import Duration, seconds_of, timeout_of
from clientctl.arguments.endpoints import listed, parse_endpoint
from clientctl.arguments.key_ranges import to_bytes
from clientctl.config import ROUND_PAUSE_S, TIMEOUT_S
from clientctl.connection import link as links
from clientctl.connection.advertised import ForeignServer, dial_endpoint
from clientctl.connection.cluster_calls import ClusterCalls
from clientctl.connection.endpoint_race import EndpointRace
from clientctl.connection.fork_detection import first_table
from clientctl.connection.last_resort import LastResort, Redirects
from clientctl.connection.leader_check import find_leader, with_leader_check
from clientctl.connection.unary import call_on, was_turned_away
from clientctl.errors import (
    InvalidRequest,
    NotDone,
    error_of_unary_write,
    names_no_leader,
    never_sent,
    not_done,
    not_done_error,
)
from clientctl.files.output_file import OutputFile
from clientctl.handles.program_code import call_back
from clientctl.requests import Consistency
from clientctl.tls import Tls, check_transport, networks_of
from raftd.shared import errors
from raftd.shared.discovery.server_check import WrongCluster, WrongServer
from raftd.shared.errors import Status
from raftd.shared.lineage import Lineage
from raftd.shared.pb import usage_pb2
from raftd.shared.pb.rpc_pb2 import (
    DefragmentRequest,
    SnapshotRequest,
)
from raftd.shared.pb.table_pb2 import (
    BackupSpace,
    TableUpdate,
    WatchTableRequest,
)
from raftd.shared.transport.options import CONNECT_S
from raftd.shared.transport.stream import StreamEnded
lazy from clientctl.user import User

MEMBER_DIALS_MAX: Final = 50
"""How often a member's address is dialled while it leads to other members, as a load balancer's does."""

STALE_SNAPSHOT = errors.Error(
    errors.FAILED_PRECONDITION, "the node has no quorum, so its state may lack acknowledged writes"
)

_DIGEST_BYTES = 32
"""A snapshot ends with its SHA-256."""
_EARLY_PROGRESS_VERSIONS = (((3, 4, 0), (3, 4, 25)), ((3, 5, 0), (3, 5, 8)))
"""The etcd versions that report progress too early, as half-open ranges."""
_USAGE = usage_pb2.DESCRIPTOR.services_by_name["Usage"].methods_by_name


class FolderSize(NamedTuple):
    """The space that a folder's keys take. History is old versions and deleted keys."""

    name: bytes
    keys: int
    live_bytes: int
    history_bytes: int


class Administration(ClusterCalls):
    """The methods of `clientctl.client.Client` that need neither the session nor the shared connections."""

    def __init__(
        self,
        endpoints: Sequence[str],
        timeout: Duration = TIMEOUT_S,
        dial: links.Dial | None = None,
        tls: Tls | None = None,
        dial_timeout: Duration = math.inf,
        user: User | None = None,
        plaintext_networks: Sequence[str] = (),
    ) -> None:
        self.endpoints = listed(endpoints)
        networks = networks_of(plaintext_networks)
        if dial is None:
            check_transport(self.endpoints, tls, networks)
        self._timeout = seconds_of(timeout)
        self._dial_timeout = seconds_of(dial_timeout, "dial_timeout")
        self._dial = dial or links.dialling(tls, networks)
        if user is not None:
            self._dial = user.dialling(self._dial, has_other_endpoints=len(self.endpoints) > 1)
        self.race = EndpointRace(self.endpoints, self._dial, self._timeout)
        self._distrusts_progress = False
        """True once a server has reported one of `_EARLY_PROGRESS_VERSIONS`, or has refused to report its
        version. This is cached because each query opens a connection."""

    async def reports_progress_early(self, timeout: Duration | None = None) -> bool:
        """True if the server may send a progress notification before the events that it covers.

        :meta private:
        """
        if self._distrusts_progress:
            return True
        try:
            endpoint, *_ = await self.race.live_first(self.endpoints)
            version = (await self.status(endpoint, timeout=timeout)).version
        except NotDone as error:  # the version is unknown
            self._distrusts_progress = isinstance(error, InvalidRequest)
            return True
        numbers = tuple(int(number) for number in re.findall(r"\d+", version)[:3])
        self._distrusts_progress = any(first <= numbers < end for first, end in _EARLY_PROGRESS_VERSIONS)
        return self._distrusts_progress

    async def top(
        self, endpoint: str, *, rows: int = 0, timeout: Duration | None = None
    ) -> usage_pb2.TopResponse:
        """Return the busiest clients and key prefixes of the server at `endpoint`: the top `rows` for each
        metric, 20 by default."""
        reply = await self._call(endpoint, _USAGE["Top"], usage_pb2.TopRequest(rows=rows), timeout)
        assert isinstance(reply, usage_pb2.TopResponse)
        return reply

    async def sizes(
        self,
        prefix: str | bytes = b"",
        *,
        separator: str | bytes = b"/",
        depth: int = 1,
        progress: Callable[[float], None] | None = None,
        timeout: Duration | None = None,
    ) -> list[FolderSize]:
        """Return the sizes of the key prefixes under `prefix`, `depth` levels deep, largest first.

        An entry named `prefix` counts the keys that are directly under it. The store is read in pages, each
        within `timeout`, so concurrent writes may be only partly counted. `progress` is called with values
        from 0 to 1.
        """
        request = usage_pb2.SizesRequest(prefix=to_bytes(prefix), separator=to_bytes(separator), depth=depth)
        sums: dict[bytes, tuple[int, int, int]] = {}
        endpoints = await self._endpoint_with_leader_first()
        while True:
            try:
                page = await self._try_endpoints(
                    endpoints,
                    partial(call_on, _USAGE["Sizes"], request),
                    timeout,
                    _is_unavailable,
                    is_probed=True,
                )
            except Status as status:
                raise not_done_error(status) from None
            for folder in page.folders:
                keys, live_bytes, stored_bytes = sums.get(folder.name, (0, 0, 0))
                sums[folder.name] = (
                    keys + folder.keys,
                    live_bytes + folder.live_bytes,
                    stored_bytes + folder.stored_bytes,
                )
            if progress is not None:
                await call_back(partial(progress, page.progress))
            if not page.next:
                break
            request.start = page.next
        folders = [
            FolderSize(name, keys, live_bytes, max(0, stored_bytes - live_bytes))
            for name, (keys, live_bytes, stored_bytes) in sums.items()
        ]
        return sorted(folders, key=lambda folder: (-folder.live_bytes - folder.history_bytes, folder.name))

    async def leader_table(self, endpoint: str, *, timeout: Duration | None = None) -> TableUpdate | None:
        """Return a server's view of the cluster, or None for etcd. Does not require authentication."""

        async def read(link: links.Link) -> TableUpdate:
            async with link.stream(links.LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
                first: TableUpdate = (await stream.receive_all())[0]
                return first

        try:
            with trio.move_on_after(timeout_of(timeout, self._timeout)):
                return await self._operate_at(endpoint, read)
        except Status as status:
            if status.code == errors.UNIMPLEMENTED:
                return None
            raise not_done_error(status) from None
        raise not_done(errors.DEADLINE_EXCEEDED, "Deadline Exceeded")

    async def history(
        self, endpoint: str | None = None, *, timeout: Duration | None = None
    ) -> Lineage | None:
        """Return the cluster's lineage: its id, which every reply has as `header.cluster_id`, and the
        lineages that it was restored or forced from. Does not require a quorum. Returns None for a server
        that does not report a lineage, such as etcd.

        Despite its name, this does not return the past versions of a key; `clientctl.history` does.
        """
        candidates = self.endpoints if endpoint is None else (endpoint,)
        try:
            with trio.move_on_after(timeout_of(timeout, self._timeout)):
                table = await self._try_endpoints(
                    candidates, lambda link, _: first_table(link), timeout, _is_unavailable
                )
                return Lineage.of_table(table) if table is not None and table.HasField("history") else None
        except Status as status:
            raise not_done_error(status) from None
        raise not_done(*errors.TIMEOUT)

    async def report_backup_age(
        self,
        endpoint: str,
        age_ms: int,
        *,
        oldest_ms: int = 0,
        missing_bytes: int = 0,
        space: BackupSpace | None = None,
    ) -> None:
        """Tell the server at `endpoint` how far the backup is behind, for `clientctl doctor` and a proxy's
        status page, with the time of its oldest restore point, the space that its volume lacks, and its size.
        Needs an administrator's rights."""
        report = usage_pb2.BackupAgeReport(
            age_ms=age_ms, oldest_ms=oldest_ms, missing_bytes=missing_bytes, space=space
        )
        try:
            async with dial_endpoint(self._dial, endpoint) as link:
                await link.unary(_USAGE["ReportBackupAge"], report, timeout=self._timeout)
        except Status as status:
            raise not_done_error(status) from None

    async def defragment(self, endpoint: str, *, timeout: Duration | None = None) -> None:
        """Make the server at `endpoint` release the disk space left by deleted data.

        etcd cannot serve requests while this runs. It can take a long time, so pass a `timeout`.
        """
        await self._call(endpoint, links.MAINTENANCE["Defragment"], DefragmentRequest(), timeout)

    async def call_once(
        self,
        method: MethodDescriptor,
        request: Message,
        *,
        endpoint: str | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Call any unary method at most once, and return its reply. Without `endpoint`, the first endpoint
        that can serve it is used.

        Raises `OutcomeUnknown` if the connection is lost, and `NotDone` if the call is rejected.
        """
        candidates = self.endpoints if endpoint is None else (endpoint,)
        try:
            call = partial(_call_with_leader_check, method, request, has_other_endpoints=len(candidates) > 1)
            return await self._try_endpoints(candidates, call, timeout, was_turned_away)
        except WrongCluster as foreign:
            raise ForeignServer.from_status(foreign) from None
        except Status as status:
            raise error_of_unary_write(status) from None

    async def save_snapshot(
        self,
        path: str | PathLike[str],
        *,
        endpoint: str | None = None,
        consistency: Consistency = "linearizable",
    ) -> int | None:
        """Save a snapshot in etcd's format, from the server at `endpoint` or else one that has a leader.

        A regular file appears only once it is complete. `-` means standard output. Raises OSError if writing
        fails.

        The state of a node without a quorum may be missing acknowledged writes, so saving it raises `NotDone`
        unless `consistency` is "serializable". The result is then the number of entries in the node's log
        that the snapshot does not include; with a quorum, it is None.
        """
        allows_stale = consistency == "serializable"
        file = OutputFile(path, 0o600)

        async def receive(link: links.Link, remaining_s: float) -> int | None:
            await _run_in_thread(file.start_over)
            return await _receive_snapshot(link, file, allows_stale=allows_stale)

        def is_retryable(status: Status) -> bool:
            return _is_unavailable(status) and file.may_start_over

        candidates = await self._endpoint_with_leader_first() if endpoint is None else (endpoint,)
        await _run_in_thread(file.open)
        try:
            unapplied_entries = await self._try_endpoints(
                candidates, receive, timeout=None, is_retryable=is_retryable, is_probed=True
            )
            await _run_in_thread(file.finish)
            return unapplied_entries
        except Status as status:
            raise not_done_error(status) from None
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(file.discard)

    async def _live_endpoints(self) -> Sequence[str]:
        return await self.race.live_first(self.endpoints)

    async def _endpoint_with_leader_first(self) -> Sequence[str]:
        """Return the endpoints, beginning with one that has a leader if possible. This is for calls that a
        member without a leader would answer from stale data."""
        if len(self.endpoints) == 1:
            return self.endpoints
        endpoints = await self.race.live_first(self.endpoints)
        first, *others = map(parse_endpoint, endpoints)
        if await find_leader(self._dial, [first]):
            return endpoints
        leader = await find_leader(self._dial, others)
        return (*leader.client_urls, *endpoints) if leader else endpoints

    async def _call_any(
        self, endpoints: Sequence[str], method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        try:
            call = partial(
                _call_with_leader_check,
                method,
                request,
                has_other_endpoints=len(endpoints) > 1,
                is_repeatable=True,
            )
            return await self._try_endpoints(endpoints, call, timeout, _is_unavailable)
        except Status as status:
            raise not_done_error(status) from None

    async def _try_endpoints[Value](
        self,
        endpoints: Sequence[str],
        operate: Callable[[links.Link, float], Awaitable[Value]],
        timeout: Duration | None,
        is_retryable: Callable[[Status], bool],
        *,
        is_probed: bool = False,
    ) -> Value:
        """Call `operate` with a connection and the remaining seconds, cycling through the endpoints until one
        succeeds or time runs out. `is_probed` means that the first endpoint has just answered, so no other is
        raced against it.

        Raises the first `Status` that is not retryable, or else the last one. A "no leader" error takes
        precedence, because it is a more useful cause than an unreachable endpoint or an expired deadline.
        """
        started_at = trio.current_time()
        deadline = started_at + timeout_of(timeout, self._timeout)
        no_leader_error: Status | None = None
        failed_rounds = 0
        redirects = Redirects()
        while True:
            for endpoint in endpoints:
                try:
                    async with dial_endpoint(self._dial, endpoint) as link:
                        if len(endpoints) > 1 and not (is_probed and endpoint == endpoints[0]):
                            self.race.enter(link, failed_rounds, map(parse_endpoint, redirects.addresses))
                        remaining_s = max(0.0, deadline - trio.current_time())
                        return await operate(redirects.link_for(endpoint, link), remaining_s)
                except Status as status:
                    if isinstance(status, WrongCluster) or not is_retryable(status):
                        raise
                    last_error = status
                    redirects.on_failure(endpoint, status)
                    if names_no_leader(status):
                        no_leader_error = status
            ends_at = deadline if no_leader_error else min(deadline, started_at + self._dial_timeout)
            if trio.current_time() + ROUND_PAUSE_S >= ends_at:
                raise no_leader_error or last_error
            failed_rounds += 1
            await trio.sleep(ROUND_PAUSE_S)

    async def _call(
        self, endpoint: str, method: MethodDescriptor, request: Any, timeout: Duration | None
    ) -> Any:
        """Make a unary call that changes no data, on a new connection to `endpoint`."""
        deadline = trio.current_time() + timeout_of(timeout, self._timeout)
        dialling_ends_at = min(deadline, trio.current_time() + self._dial_timeout)
        dial_timeout_error: Status | None = None
        while True:
            began_at = trio.current_time()
            try:
                return await self._operate_at(
                    endpoint,
                    lambda link: _call_with_leader_check(
                        method, request, link, deadline - trio.current_time()
                    ),
                )
            except Status as status:
                # A connection attempt ends after `CONNECT_S`, so that callers can try other endpoints. This
                # call has no other endpoint, so it dials again.
                if never_sent(status) and began_at + CONNECT_S <= trio.current_time() < dialling_ends_at:
                    dial_timeout_error = status
                    continue
                cause = (
                    dial_timeout_error
                    if dial_timeout_error and status.code == errors.DEADLINE_EXCEEDED
                    else status
                )
                raise not_done_error(cause) from None

    async def _operate_at[Value](
        self, endpoint: str, operate: Callable[[links.Link], Awaitable[Value]]
    ) -> Value:
        """Call `operate` with a new connection, and with another if that ends at the wrong member."""
        dials = 0
        while True:
            try:
                async with dial_endpoint(self._dial, endpoint) as link:
                    return await operate(LastResort(link) if len(self.endpoints) > 1 else link)
            except WrongServer as wrong:
                dials += 1
                if isinstance(wrong, WrongCluster) or dials == MEMBER_DIALS_MAX:
                    raise


async def _call_with_leader_check(
    method: MethodDescriptor,
    request: Any,
    link: links.Link,
    remaining_s: float,
    *,
    has_other_endpoints: bool = False,
    is_repeatable: bool = False,
) -> Any:
    """Like `call_on`, but a timeout error says whether the server had no leader. With `has_other_endpoints`,
    a call that needs a leader does not wait for one."""
    wants_leader = has_other_endpoints and links.needs_leader(request)
    call = partial(call_on, method, request, link, remaining_s, wants_leader=wants_leader)
    return await with_leader_check(link, call, fails_without_leader=wants_leader and is_repeatable)


def _is_unavailable(status: Status) -> bool:
    return status.code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)


async def _run_in_thread(function: Callable[..., None], *arguments: object) -> None:
    """Run a file operation in a thread. It may block on a pipe's reader, which must not delay Ctrl-C."""
    await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)


async def _receive_snapshot(link: links.Link, file: OutputFile, *, allows_stale: bool) -> int | None:
    """Write a snapshot to a file, verify its digest, and return its `unapplied_entries`. Raises Status."""
    digest = hashlib.sha256()
    tail = b""
    unapplied_entries = None
    async with link.stream(links.MAINTENANCE["Snapshot"], SnapshotRequest()) as stream:
        with suppress(StreamEnded):
            while True:
                for part in await stream.receive_all():
                    unapplied_entries = part.unapplied_entries if part.HasField("unapplied_entries") else None
                    if unapplied_entries is not None and not allows_stale:
                        raise STALE_SNAPSHOT.not_done()
                    await _run_in_thread(file.write, part.blob)
                    # The last bytes may be the digest itself, so they are held back from the hash.
                    tail += part.blob
                    digest.update(tail[:-_DIGEST_BYTES])
                    tail = tail[-_DIGEST_BYTES:]
    if digest.digest() != tail:
        raise Status(errors.DATA_LOSS, "the snapshot is incomplete: save it again")
    return unapplied_entries
