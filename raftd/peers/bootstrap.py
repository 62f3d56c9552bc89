"""Bootstraps a new cluster: all nodes exchange the ids of their data directories.

An empty node does not vote until *all* members of --initial-cluster have answered, because the cluster id is
a hash over their ids. A node whose data was wiped comes back with a new id, which the cluster refuses, so it
cannot pose as its former self. A node that knows of a cluster never answers as an empty node, or a majority
of empty nodes could form a second cluster with it.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import Protocol

import trio

from raftd import config
from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.peers.links import OLDEST_LEVEL, too_old_text
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import INTERVAL_S, REQUEST_TIMEOUT_S, RETRY_S, SLOW_INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.shared.reasons import Reason
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tasks.clock import current_time
from raftd.shared.tls.handshake_errors import is_refusal
from raftd.shared.transport.call import Call
from raftd.shared.transport.client.channel import Channel, connect
from raftd.store import ClusterIdentity, Member, form_cluster
from raftd.store.files.directory import NEW_CLUSTER_FILE
from raftd.store.files.environment import META
from raftd.store.meta.membership import decode_membership, encode_membership

log = get_logger()

Dial = Callable[[str], AbstractAsyncContextManager[Channel]]

_CLUSTER_EXISTS_REASONS = (Reason.CLUSTER_EXISTS, Reason.WAITING_TO_REJOIN)
"""The refusals that `BootstrapHandshake.identify` sends once the cluster exists."""
_NO_DATA_REASONS = (Reason.WAITING_TO_REJOIN, Reason.OTHER_INITIAL_CLUSTER)
"""The refusals that `BootstrapHandshake.identify` sends only while its node has no data."""
_IDENTIFY = peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name["Identify"]


class Cluster(Protocol):
    """The cluster to which this node belongs; its members may change."""

    @property
    def cluster_id(self) -> int: ...
    @property
    def members(self) -> tuple[Member, ...]: ...


class FormationRefused(Exception):
    """This node and a peer cannot be in the same cluster. `text` is a one-line message for the operator."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class ClusterExists(FormationRefused):
    """The cluster has formed without this data directory."""


class OtherOrigin(FormationRefused):
    """A peer has another --initial-cluster-token, or has not been restored from the same snapshot."""


def address_of(url: str) -> str:
    """Return host:port of an http URL. A Unix socket's URL is its own address."""
    return url if socket_path(url) else url.split("://", 1)[-1].rstrip("/")


def canonical(initial_cluster: Mapping[str, str]) -> str:
    """Return --initial-cluster in a canonical form, so that two nodes' flags can be compared."""
    return ",".join(f"{name}={url}" for name, url in sorted(initial_cluster.items()))


async def clusters_at(
    urls: Mapping[str, str], own_name: str, dial: Dial, failures: dict[str, Status] | None = None
) -> dict[str, int]:
    """Ask the nodes at these peer URLs which cluster they belong to. Return the cluster id of each node that
    answers, by its name in `urls`; 0 for a node without a cluster. The errors of the other nodes are added to
    `failures`."""
    return {name: reply.cluster_id for name, reply in (await enquire(urls, own_name, dial, failures)).items()}


async def enquire(
    urls: Mapping[str, str], own_name: str, dial: Dial, failures: dict[str, Status] | None = None
) -> dict[str, peer_pb2.IdentifyReply]:
    """Like `clusters_at`, but return the whole replies."""
    request = peer_pb2.IdentifyRequest(name=own_name, format=config.PEER_FORMAT, is_enquiry=True)
    replies: dict[str, peer_pb2.IdentifyReply] = {}

    async def ask(name: str, url: str) -> None:
        try:
            async with dial(address_of(url)) as channel:
                replies[name] = await channel.unary(_IDENTIFY, request, timeout=REQUEST_TIMEOUT_S)
        except Status as failed:
            if failures is not None:
                failures[name] = failed

    async with trio.open_nursery() as nursery:
        for name, url in urls.items():
            nursery.start_soon(ask, name, url)
    return replies


def _refusal(text: str, reason: Reason | None = None) -> Status:
    return Status(errors.FAILED_PRECONDITION, text, reason=reason)


class BootstrapHandshake:
    """This node's side of the exchange: `form` asks the other nodes, and `identify` answers them."""

    def __init__(
        self,
        token: str,
        me: Member,
        initial_cluster: Mapping[str, str],
        dial: Dial = connect,
        restored_from: str = "",
        cluster_id: Callable[[], int | None] = lambda: None,
        first_revision: int = 0,
        keeps_restore: bool = False,
    ) -> None:
        """`restored_from` identifies the snapshot that this member was restored from. Members restored from
        another snapshot, or from none, are refused. `cluster_id` returns the cluster that the data directory
        belongs to. With `keeps_restore`, a restored node does not yield to a cluster that is still
        running."""
        self._keeps_restore = keeps_restore and bool(restored_from)
        self.token = token
        self.first_revision = first_revision
        """The highest first revision that this node knows any initial member to have proposed
        (`raftd.backup.revision_bump`)."""
        self.has_seen_cluster = False
        """True if this empty node has been a member, or a peer has told it that the cluster exists."""
        self.recovery: peer_pb2.Recovery | None = None
        """The recovery that this node's cluster has come from, if any."""
        self.may_bootstrap = True
        """False if this node waits to join a cluster that others have bootstrapped."""
        self._directory_cluster_id = cluster_id
        self._token_with_origin = token + restored_from
        """The token that peers compare. It differs from `token` only in a restored member."""
        self._dial = dial
        self._me = me
        self._initial_cluster = initial_cluster
        self._cluster: Cluster | None = None
        self._initial_membership = b""
        self._failure_texts: dict[str, str] = {}
        """For each peer that could not be asked: the latest reason."""

    def joined(self, cluster: Cluster, initial_membership: ClusterIdentity | None = None) -> None:
        """From now on, answer peers as a member of `cluster`. `initial_membership` is the membership with
        which the cluster was bootstrapped, if this node knows it."""
        self._cluster = cluster
        # Do not offer the membership of a restored cluster: its initial members need each other's proposals
        # for the first revision, so none of them can simply adopt the result.
        if initial_membership is not None and self._token_with_origin == self.token:
            self._initial_membership = encode_membership(initial_membership)

    def dialled_as(self, member_id: str) -> None:
        """Note that a member has opened a stream to this address. If the caller expects another id here, then
        a cluster exists, even if --initial-cluster lists none of the members that still have the cluster's
        data."""
        if self._keeps_restore:
            # Joining that cluster may discard the restore, so let `form` ask about the cluster's origin.
            return
        if member_id.isdecimal() and member_id != str(self._me.id) and len(self._initial_cluster) > 1:
            self.has_seen_cluster = True

    async def identify(self, request: peer_pb2.IdentifyRequest, call: Call) -> peer_pb2.IdentifyReply:
        """Handler of Peer.Identify. Raises Status FAILED_PRECONDITION if the two nodes do not belong to the
        same cluster."""
        name = call.identity.name if call.identity else request.name
        if name != request.name:
            raise Status(
                errors.PERMISSION_DENIED, f"the certificate belongs to {name}, not to {request.name}"
            )
        if request.is_enquiry:
            cluster_id = self._cluster.cluster_id if self._cluster else self._directory_cluster_id() or 0
            return peer_pb2.IdentifyReply(name=self._me.name, cluster_id=cluster_id, recovery=self.recovery)
        if refusal := self._refusal_of(request):
            event = (
                "the request came from a node without data"
                if refusal.reason in _CLUSTER_EXISTS_REASONS
                else "the request came from a node of another cluster"
            )
            # A node that is waiting to rejoin does not warn, because it cannot tell whether the caller has
            # data: the last remaining member asks too.
            if refusal.reason is not Reason.WAITING_TO_REJOIN:
                log.warning(event, peer=request.name, reason=refusal.text)
            raise refusal
        if self._cluster is None and self._directory_cluster_id() is not None:
            raise Status(errors.UNAVAILABLE, f"node {self._me.name} has not loaded its cluster yet")
        return peer_pb2.IdentifyReply(
            name=self._me.name,
            member_id=self._me.id,
            peer_urls=self._me.peer_urls,
            client_urls=self._me.client_urls,
            cluster_id=self._cluster.cluster_id if self._cluster else 0,
            first_revision=self.first_revision,
            payload_format=PAYLOAD_FORMAT,
            founded_as=self._initial_membership,
            only_joins=not (self.may_bootstrap or self._knows_cluster),
        )

    @property
    def _knows_cluster(self) -> bool:
        return self._cluster is not None or self.has_seen_cluster or self._directory_cluster_id() is not None

    def _refusal_of(self, request: peer_pb2.IdentifyRequest) -> Status | None:
        own_name = self._me.name
        if request.format != config.PEER_FORMAT:
            return _refusal(f"node {own_name} speaks peer format {config.PEER_FORMAT}, not {request.format}")
        # A member of a restored cluster that has lost its data does not need the snapshot to return.
        is_returning = request.cluster_token == self.token and self._knows_cluster
        if request.cluster_token != self._token_with_origin and not is_returning:
            own_token = self._token_with_origin
            text = f"node {own_name} has --initial-cluster-token {own_token!r}, not {request.cluster_token!r}"
            return _refusal(text, Reason.OTHER_CLUSTER_TOKEN)
        if self._cluster is not None:
            id_by_name = {member.name: member.id for member in self._cluster.members}
            if request.name not in id_by_name:
                text = f"node {request.name} is not a member of cluster {self._cluster.cluster_id:x}"
                return _refusal(text, Reason.CLUSTER_EXISTS)
            if id_by_name[request.name] != request.member_id:
                return _refusal(
                    f"cluster {self._cluster.cluster_id:x} knows {request.name} as member "
                    f"{id_by_name[request.name]:x}, but its data directory is {request.member_id:x}: the "
                    "data was wiped or replaced; put the old directory back, wait for --auto-replace-after, "
                    f"or run `clientctl member replace {request.name}`",
                    Reason.CLUSTER_EXISTS,
                )
        elif self.has_seen_cluster:
            return _refusal(
                f"node {request.name} is not a member of cluster {self.token!r}, which node {own_name} is "
                "waiting to rejoin: if no member has data any more, stop all nodes and empty their data "
                "directories",
                Reason.WAITING_TO_REJOIN,
            )
        elif not self._knows_cluster and request.initial_cluster != canonical(self._initial_cluster):
            own_flag = canonical(self._initial_cluster)
            text = f"node {own_name} has --initial-cluster {own_flag!r}, not {request.initial_cluster!r}"
            return _refusal(text, Reason.OTHER_INITIAL_CLUSTER)
        if request.member_id == self._me.id and request.name != own_name:
            return _refusal(
                f"nodes {own_name} and {request.name} have the same data directory identity: one is a copy"
            )
        return None

    async def form(self, on_waiting: Callable[[list[str]], None] = lambda _: None) -> ClusterIdentity:
        """Query the other members until all have answered, and return the cluster. `on_waiting` is called
        with the names of the missing members whenever that list changes. Raises FormationRefused.

        A node may be rebuilt while the others wait, so the answers count only once two rounds in a row
        agree."""
        other_names = [name for name in self._initial_cluster if name != self._me.name]
        for name in other_names:
            address = address_of(self._initial_cluster[name])
            log.info("waiting for a member to form the cluster", peer=name, address=address)
        previous_ids: dict[str, int] = {}
        reported_missing: list[str] = []
        warn_at = current_time() + SLOW_INTERVAL_S
        while True:
            replies = await self._ask_all(other_names)
            if membership := next((reply.founded_as for reply in replies.values() if reply.founded_as), None):
                # Adopt the cluster without waiting for the other initial members, one of which may be gone.
                # The responder has checked that this directory is a member.
                return decode_membership(membership, META, "")
            ids = {name: reply.member_id for name, reply in replies.items()}
            missing = [name for name in other_names if name not in replies] or self._blocking_joiners(replies)
            if not missing and ids == previous_ids:
                return self._form_cluster_from(replies)
            previous_ids = ids
            if missing and missing != reported_missing:
                reported_missing = missing
                on_waiting(missing)
            if missing and current_time() >= warn_at:
                warn_at = math.inf
                reasons = [self._failure_texts[name] for name in missing if name in self._failure_texts]
                event = "bootstrapping a new cluster requires all its members"
                log.warning(event, missing=missing, reasons=reasons, remedy=self._remedy(replies))
            if missing:
                await self._wait_for_any(missing)

    def _blocking_joiners(self, replies: Mapping[str, peer_pb2.IdentifyReply]) -> list[str]:
        """Return the members that will only join and not bootstrap, if there are so many that the rest could
        not elect a leader for them to join."""
        joiners = [name for name, reply in replies.items() if reply.only_joins]
        return joiners if 2 * len(joiners) >= len(self._initial_cluster) else []

    async def _wait_for_any(self, names: list[str]) -> None:
        """Wait a moment, or until one of these members answers. A refusal is left for the next round to
        report."""
        with trio.move_on_after(INTERVAL_S), suppress(FormationRefused):
            while True:
                await trio.sleep(RETRY_S)
                if await self._ask_all(names):
                    return

    def _remedy(self, replies: Mapping[str, peer_pb2.IdentifyReply]) -> str:
        """Return the advice for initial members that are waiting."""
        if self._blocking_joiners(replies):
            return (
                f"they will only join an existing cluster: create {NEW_CLUSTER_FILE} in their data "
                "directories, and restart them"
            )
        if self._token_with_origin == self.token:
            return "start them, open their peer ports, or correct --initial-cluster on all nodes"
        return 'restore and start them, or see "Restore without a dead machine" in the restore guide'

    def _form_cluster_from(self, replies: Mapping[str, peer_pb2.IdentifyReply]) -> ClusterIdentity:
        """Return the cluster that this node forms with all the others. Raises FormationRefused."""
        if self.has_seen_cluster:
            raise ClusterExists(
                "a member of an existing cluster expects a different data directory at this address"
            )
        initial_members = [self._me]
        for reply in replies.values():
            initial_members.append(
                Member(reply.member_id, reply.name, tuple(reply.peer_urls), tuple(reply.client_urls))
            )
            self.first_revision = max(self.first_revision, reply.first_revision)
        for member in initial_members:
            names = [other.name for other in initial_members if other.id == member.id]
            if len(names) > 1:
                raise FormationRefused(
                    f"nodes {' and '.join(names)} have the same data directory identity: one is a copy"
                )
        for name, reply in replies.items():
            if reply.payload_format < OLDEST_LEVEL:
                raise FormationRefused(too_old_text(name))
        payload_format = min([PAYLOAD_FORMAT, *(reply.payload_format for reply in replies.values())])
        cluster = form_cluster(self._token_with_origin, initial_members, payload_format)
        for name, reply in replies.items():
            if reply.cluster_id not in (0, cluster.cluster_id):
                raise ClusterExists(
                    f"node {name} already belongs to cluster {reply.cluster_id:x}, which this data directory "
                    f"({self._me.id:x}) is not part of: put the old directory back, or continue without this "
                    "member"
                )
        return cluster

    async def empty_members(self, members: Iterable[Member]) -> set[int]:
        """Return the ids of the members at whose address a node without their data answers."""
        empty_ids: set[int] = set()

        async def ask(member: Member) -> None:
            try:
                async with self._dial(address_of(member.peer_urls[0])) as channel:
                    reply = await channel.unary(_IDENTIFY, self._request(), timeout=config.IDENTIFY_TIMEOUT_S)
                is_empty = not reply.cluster_id and reply.member_id != member.id
            except Status as failed:
                is_empty = failed.reason in _NO_DATA_REASONS
            if is_empty:
                empty_ids.add(member.id)

        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(ask, member)
        return empty_ids

    async def own_cluster(self) -> int:
        """Return the id of the cluster that this node's member belongs to; 0 if no other member confirms
        one."""
        with suppress(FormationRefused):
            replies = await self._ask_all(name for name in self._initial_cluster if name != self._me.name)
            return max((reply.cluster_id for reply in replies.values()), default=0)
        return 0

    def _request(self) -> peer_pb2.IdentifyRequest:
        return peer_pb2.IdentifyRequest(
            cluster_token=self._token_with_origin,
            name=self._me.name,
            member_id=self._me.id,
            peer_urls=self._me.peer_urls,
            client_urls=self._me.client_urls,
            initial_cluster=canonical(self._initial_cluster),
            format=config.PEER_FORMAT,
        )

    async def _ask_all(self, names: Iterable[str]) -> dict[str, peer_pb2.IdentifyReply]:
        """Ask these members once, and return the replies of those that answer. Raises FormationRefused if a
        member refuses, unless another member has already bootstrapped a cluster with this node."""
        replies: dict[str, peer_pb2.IdentifyReply] = {}
        refusals: list[FormationRefused] = []

        async def ask(name: str) -> None:
            try:
                if (reply := await self._ask(name)) is not None:
                    replies[name] = reply
            except FormationRefused as refusal:
                refusals.append(refusal)
                # Wait briefly for the other members, which may still name a cluster to adopt. A dead member
                # must not hold up the refusal.
                nursery.cancel_scope.deadline = current_time() + INTERVAL_S

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(ask, name)
        if refusals and not any(reply.founded_as for reply in replies.values()):
            # Report `ClusterExists` only if there is no other refusal.
            raise min(refusals, key=lambda refusal: isinstance(refusal, ClusterExists))
        return replies

    async def _ask(self, name: str) -> peer_pb2.IdentifyReply | None:
        """Return a member's reply, or None if it does not answer. Raises FormationRefused."""
        address = address_of(self._initial_cluster[name])
        try:
            async with self._dial(address) as channel:
                reply: peer_pb2.IdentifyReply = await channel.unary(
                    _IDENTIFY, self._request(), timeout=config.IDENTIFY_TIMEOUT_S
                )
        except Status as failed:
            if failed.code == errors.FAILED_PRECONDITION:
                if failed.reason is Reason.OTHER_CLUSTER_TOKEN:
                    raise OtherOrigin(failed.text) from failed
                error_class = ClusterExists if failed.reason in _CLUSTER_EXISTS_REASONS else FormationRefused
                raise error_class(failed.text) from failed
            if is_refusal(failed) and failed.text != self._failure_texts.get(name):
                log.warning(
                    "a member rejected this node, or was rejected by it", peer=name, reason=failed.text
                )
            self._failure_texts[name] = failed.text
            return None
        self._failure_texts.pop(name, None)
        if reply.name != name:
            raise FormationRefused(
                f"{address} is {reply.name} and not {name}: --initial-cluster has the wrong address"
            )
        return reply
