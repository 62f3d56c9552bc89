"""A client with the methods and arguments of python-etcd3's."""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, Self

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.arguments.flags_and_toml import networks_from_environment
from clientctl.connection.link import MAINTENANCE
from clientctl.etcd3.events import Event
from clientctl.etcd3.exceptions import ConnectionFailedError, Etcd3Exception, translated
from clientctl.etcd3.leases import Lease
from clientctl.etcd3.locks import Lock, on_revoked
from clientctl.etcd3.members import Alarm as Alarm
from clientctl.etcd3.members import Member
from clientctl.etcd3.transactions import BaseCompare, Part, Transactions, request_of
from clientctl.etcd3.utils import increment_last_byte, lease_to_id, to_bytes
from clientctl.etcd3.watch import Callback, Watcher, WatchResponse
from clientctl.handles.blocks import OpenBlocks
from clientctl.requests import (
    Data,
    SortOrder,
    SortTarget,
    delete_request,
    put_request,
    range_request,
    txn_request,
)
from clientctl.sync import Client
from clientctl.threads.trio_thread import HeldContext
from clientctl.tls import Tls
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import (
    NONE,
    NOSPACE,
    AlarmRequest,
    AlarmResponse,
    DeleteRangeResponse,
    HashRequest,
    HashResponse,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveResponse,
    PutResponse,
    RangeResponse,
    ResponseHeader,
    TxnResponse,
)

DIAL_S: Final = 3.0
"""The dial timeout. python-etcd3 programs expect an error when there is no connection."""


class KVMetadata:
    """The metadata of a key's version: everything except its value."""

    def __init__(self, keyvalue: KeyValue, header: ResponseHeader) -> None:
        self.key = keyvalue.key
        self.create_revision = keyvalue.create_revision
        self.mod_revision = keyvalue.mod_revision
        self.version = keyvalue.version
        self.lease_id = keyvalue.lease
        self.response_header = header

    def __repr__(self) -> str:
        return f"<KVMetadata {self.key!r}, version {self.version} at revision {self.mod_revision}>"


class Status(NamedTuple):
    version: str
    db_size: int
    leader: Member | None
    raft_index: int
    raft_term: int


class Etcd3Client:
    """A client for one server. Create it with `client`, and `close` it or use it as a context manager.

    `timeout` is in seconds per operation; by default there is none.
    """

    def __init__(
        self,
        host: str = "localhost",
        port: int | str = 2379,
        ca_cert: str | None = None,
        cert_key: str | None = None,
        cert_cert: str | None = None,
        timeout: Duration | None = None,
        user: str | None = None,
        password: str | None = None,
        grpc_options: object = None,
    ) -> None:
        if not host:
            raise ValueError("host is empty")
        if (user is None) != (password is None):
            raise Etcd3Exception("user and password must be given together")
        if ca_cert is not None and (cert_key is None) != (cert_cert is None):
            raise ValueError("cert_key and cert_cert must be given together")
        self.uses_secure_channel = ca_cert is not None
        self.timeout = timeout
        self.transactions = Transactions()
        self._blocks = OpenBlocks()
        with translated():
            self._client = Client(
                [f"{'https' if self.uses_secure_channel else 'http'}://{host}:{port}"],
                timeout=timeout_of(timeout),
                dial_timeout=DIAL_S,
                tls=None if ca_cert is None else Tls(ca_cert, cert_cert or "", cert_key or ""),
                user=user or "",
                password=password or "",
                plaintext_networks=networks_from_environment(),
            )
        self.watcher = Watcher(self._client, timeout)

    def __repr__(self) -> str:
        return f"<Etcd3Client {self._client.endpoints[0]}>"

    def close(self) -> None:
        """Close the client and its watches."""
        self._client.close()

    def __enter__(self) -> Self:
        self._client.thread.check_open()
        self._blocks.begin()
        return self

    def __exit__(self, *_: object) -> None:
        if self._blocks.end():
            self.close()

    # Reading

    def _read(
        self,
        key: Data,
        range_end: Data | None = None,
        limit: int | None = None,
        revision: int | None = None,
        sort_order: SortOrder | None = None,
        sort_target: SortTarget | None = "key",
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool | None = None,
        min_mod_revision: int | None = None,
        max_mod_revision: int | None = None,
        min_create_revision: int | None = None,
        max_create_revision: int | None = None,
    ) -> RangeResponse:
        request = range_request(
            key,
            range_end,
            limit=limit or 0,
            revision=revision or 0,
            order=sort_order or "none",
            sort_by=sort_target or "key",
            consistency="serializable" if serializable else "linearizable",
            keys_only=keys_only,
            count_only=bool(count_only),
            min_mod_revision=min_mod_revision or 0,
            max_mod_revision=max_mod_revision or 0,
            min_create_revision=min_create_revision or 0,
            max_create_revision=max_create_revision or 0,
        )
        with translated():
            return self._client.execute_range(request)

    def get_response(self, key: Data, serializable: bool = False) -> RangeResponse:
        return self._read(key, serializable=serializable)

    def get(self, key: Data, **options: Any) -> tuple[bytes, KVMetadata] | tuple[None, None]:
        """Return the value and metadata of a key, or (None, None) if it does not exist."""
        response = self.get_response(key, **options)
        return next(_values_with_metadata(response), (None, None))

    def get_prefix_response(self, key_prefix: Data, **options: Any) -> RangeResponse:
        if "key" in options or "range_end" in options:
            raise TypeError("Don't use key or range_end with prefix")
        return self._read(key_prefix, _prefix_end(key_prefix), **options)

    def get_prefix(self, key_prefix: Data, **options: Any) -> Iterator[tuple[bytes, KVMetadata]]:
        """Return value and metadata of each key with this prefix."""
        return _values_with_metadata(self.get_prefix_response(key_prefix, **options))

    def get_range_response(self, range_start: Data, range_end: Data, **options: Any) -> RangeResponse:
        return self._read(range_start, range_end, **options)

    def get_range(
        self, range_start: Data, range_end: Data, **options: Any
    ) -> Iterator[tuple[bytes, KVMetadata]]:
        """Return value and metadata of each key from `range_start` up to but excluding `range_end`."""
        return _values_with_metadata(self.get_range_response(range_start, range_end, **options))

    def get_all_response(self, **options: Any) -> RangeResponse:
        return self._read(b"\0", b"\0", **options)

    def get_all(self, **options: Any) -> Iterator[tuple[bytes, KVMetadata]]:
        """Return value and metadata of each key."""
        return _values_with_metadata(self.get_all_response(**options))

    # Writing

    def put(
        self, key: Data, value: Data, lease: Lease | int | None = None, prev_kv: bool = False
    ) -> PutResponse:
        """Set a key, and attach it to `lease` if given."""
        request = put_request(key, value, lease=lease_to_id(lease), prev_kv=prev_kv)
        with translated():
            return self._client.execute_put(request)

    def put_if_not_exists(self, key: Data, value: Data, lease: Lease | int | None = None) -> bool:
        """Set a key that does not exist. Return False if it does."""
        parts = self.transactions
        return self.transaction([parts.create(key) == 0], [parts.put(key, value, lease=lease)], [])[0]

    def replace(self, key: Data, initial_value: Data, new_value: Data) -> bool:
        """Change a value. Return False if the key does not have `initial_value`."""
        parts = self.transactions
        return self.transaction([parts.value(key) == initial_value], [parts.put(key, new_value)], [])[0]

    def delete(
        self, key: Data, prev_kv: bool = False, return_response: bool = False
    ) -> bool | DeleteRangeResponse:
        """Delete a key. Return True if it existed, or the full reply with `return_response`."""
        with translated():
            response = self._client.execute_delete(delete_request(key, prev_kv=prev_kv))
        return response if return_response else response.deleted > 0

    def delete_prefix(self, prefix: Data) -> DeleteRangeResponse:
        with translated():
            return self._client.execute_delete(delete_request(prefix, range_end=_prefix_end(prefix)))

    def transaction(
        self,
        compare: Sequence[BaseCompare],
        success: Sequence[Part] | None = None,
        failure: Sequence[Part] | None = None,
    ) -> tuple[bool, list[Any]]:
        """Run `success` if all comparisons hold, otherwise `failure`. Return whether they held, and the
        responses. The response to a read is a list of (value, metadata)."""
        reply = self.execute_transaction(compare, success, failure)
        responses: list[Any] = [
            list(_values_with_metadata(response.response_range, reply.header))
            if response.HasField("response_range")
            else response
            for response in reply.responses
        ]
        return reply.succeeded, responses

    def execute_transaction(
        self,
        compare: Sequence[BaseCompare],
        success: Sequence[Part] | None = None,
        failure: Sequence[Part] | None = None,
    ) -> TxnResponse:
        """Like `transaction`, but return etcd's reply."""
        request = txn_request(
            [condition.build_message() for condition in compare],
            [request_of(part) for part in success or ()],
            [request_of(part) for part in failure or ()],
        )
        with translated():
            return self._client.execute_txn(request)

    def compact(self, revision: int, physical: bool = False) -> None:
        """Remove old versions up to a revision."""
        with translated():
            self._client.compact(revision, physical=physical)

    # Watching

    def add_watch_callback(self, key: Data, callback: Callback, **options: Any) -> int:
        """Call `callback` with each `WatchResponse`, on another thread. Return an id for `cancel_watch`."""
        with translated():
            return self.watcher.add_callback(key, callback, **options)

    def add_watch_prefix_callback(self, key_prefix: Data, callback: Callback, **options: Any) -> int:
        return self.add_watch_callback(key_prefix, callback, **options, range_end=_prefix_end(key_prefix))

    def cancel_watch(self, watch_id: int) -> None:
        self.watcher.cancel(watch_id)

    def watch_response(self, key: Data, **options: Any) -> tuple[Iterator[WatchResponse], Any]:
        """Return an iterator over a watch's responses, and a function that cancels the watch."""
        with translated():
            watch = self.watcher.begin(key, **options)
        return iter(watch), watch.close

    def watch(self, key: Data, **options: Any) -> tuple[Iterator[Event], Any]:
        """Return an iterator over a key's events, and a function that cancels the watch."""
        responses, cancel = self.watch_response(key, **options)
        return (event for response in responses for event in response.events), cancel

    def watch_prefix_response(self, key_prefix: Data, **options: Any) -> tuple[Iterator[WatchResponse], Any]:
        return self.watch_response(key_prefix, **options, range_end=_prefix_end(key_prefix))

    def watch_prefix(self, key_prefix: Data, **options: Any) -> tuple[Iterator[Event], Any]:
        return self.watch(key_prefix, **options, range_end=_prefix_end(key_prefix))

    def watch_once_response(
        self, key: Data, timeout: Duration | None = None, **options: Any
    ) -> WatchResponse:
        """Return the first response of a watch. Raises WatchTimedOut after `timeout` seconds."""
        with translated():
            watch = self.watcher.begin(key, **options)
        try:
            response = watch.receive(timeout)
        finally:
            watch.close()
        if response is None:
            raise ConnectionFailedError("this client is closed")
        return response

    def watch_once(self, key: Data, timeout: Duration | None = None, **options: Any) -> Event:
        return self.watch_once_response(key, timeout, **options).events[0]

    def watch_prefix_once_response(
        self, key_prefix: Data, timeout: Duration | None = None, **options: Any
    ) -> WatchResponse:
        return self.watch_once_response(key_prefix, timeout, **options, range_end=_prefix_end(key_prefix))

    def watch_prefix_once(self, key_prefix: Data, timeout: Duration | None = None, **options: Any) -> Event:
        return self.watch_once(key_prefix, timeout, **options, range_end=_prefix_end(key_prefix))

    # Leases and locks

    def lease(self, ttl: Duration, lease_id: int | None = None) -> Lease:
        """Grant a lease of `ttl` seconds."""
        with translated():
            granted = self._client.lease_grant(ttl, lease_id=lease_id or 0)
        return Lease(granted.ID, granted.TTL, self)

    def revoke_lease(self, lease_id: int) -> None:
        with translated():
            self._client.lease_revoke(lease_id)
        on_revoked(lease_id)

    def refresh_lease(self, lease_id: int) -> Iterator[LeaseKeepAliveResponse]:
        """Return an iterator that renews the lease once when it is consumed."""
        with translated():
            yield self._client.lease_keep_alive(lease_id)

    def _keeping(self, lease: Lease) -> HeldContext[Any]:
        """Return a context that keeps a new lease alive."""
        keep = partial(self._client.on_trio.keep_lease, lease.id, lease.ttl)
        return HeldContext(self._client.thread, keep, client=self._client)

    def get_lease_info(self, lease_id: int) -> LeaseTimeToLiveResponse:
        with translated():
            return self._client.lease_time_to_live(lease_id, keys=True)

    def lock(self, name: str, ttl: Duration = 60) -> Lock:
        return Lock(name, ttl=ttl, etcd_client=self)

    # The cluster

    @property
    def members(self) -> Iterator[Member]:
        with translated():
            response = self._client.member_list(consistency="serializable")
        for member in response.members:
            yield Member(member.ID, member.name, member.peerURLs, member.clientURLs, self)

    def add_member(self, urls: Sequence[str]) -> Member:
        with translated():
            added = self._client.member_add(urls).member
        return Member(added.ID, added.name, added.peerURLs, added.clientURLs, self)

    def remove_member(self, member_id: int) -> None:
        with translated():
            self._client.member_remove(member_id)

    def update_member(self, member_id: int, peer_urls: Sequence[str]) -> None:
        with translated():
            self._client.member_update(member_id, peer_urls)

    def status(self) -> Status:
        """Return the server's status."""
        with translated():
            response = self._client.status(self._client.endpoints[0])
        leader = next((member for member in self.members if member.id == response.leader), None)
        return Status(response.version, response.dbSize, leader, response.raftIndex, response.raftTerm)

    def defragment(self) -> None:
        with translated():
            self._client.defragment(self._client.endpoints[0])

    def hash(self) -> int:
        """Return a checksum of the server's whole database."""
        with translated():
            response: HashResponse = self._client.call_once(MAINTENANCE["Hash"], HashRequest())
        return response.hash

    def create_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Raise the NOSPACE alarm."""
        return self._call_alarm(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member_id, alarm=NOSPACE))

    def list_alarms(self, member_id: int = 0, alarm_type: str = "none") -> Iterator[Alarm]:
        kinds = {"none": NONE, "no space": NOSPACE}
        if alarm_type not in kinds:
            raise ValueError(f"alarm_type {alarm_type!r} is not one of {', '.join(kinds)}")
        request = AlarmRequest(action=AlarmRequest.GET, memberID=member_id, alarm=kinds[alarm_type])
        return iter(self._call_alarm(request))

    def disarm_alarm(self, member_id: int = 0) -> list[Alarm]:
        """Clear the NOSPACE alarm."""
        return self._call_alarm(
            AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member_id, alarm=NOSPACE)
        )

    def _call_alarm(self, request: AlarmRequest) -> list[Alarm]:
        with translated():
            response: AlarmResponse = self._client.call_once(MAINTENANCE["Alarm"], request)
        return [Alarm(alarm.alarm, alarm.memberID) for alarm in response.alarms]

    def snapshot(self, file_obj: BinaryIO, *, serializable: bool = False) -> None:
        """Write a snapshot of the database to a binary file object. A node without a quorum may lack
        acknowledged writes, so that fails unless `serializable` is true."""
        with tempfile.TemporaryDirectory() as directory, translated():
            file = Path(directory) / "snapshot.db"
            self._client.save_snapshot(file, consistency="serializable" if serializable else "linearizable")
            with file.open("rb") as saved_file:
                shutil.copyfileobj(saved_file, file_obj)


def client(
    host: str = "localhost",
    port: int | str = 2379,
    ca_cert: str | None = None,
    cert_key: str | None = None,
    cert_cert: str | None = None,
    timeout: Duration | None = None,
    user: str | None = None,
    password: str | None = None,
    grpc_options: object = None,
) -> Etcd3Client:
    """Return an `Etcd3Client` with these arguments."""
    return Etcd3Client(
        host, port, ca_cert, cert_key, cert_cert, timeout, user, password, grpc_options=grpc_options
    )


def _values_with_metadata(
    response: RangeResponse, header: ResponseHeader | None = None
) -> Iterator[tuple[bytes, KVMetadata]]:
    return ((pair.value, KVMetadata(pair, header or response.header)) for pair in response.kvs)


def _prefix_end(prefix: Data) -> bytes:
    return increment_last_byte(to_bytes(prefix))
