"""Decides whether another cluster, which answers at one of a proxy's addresses, has replaced the one that the
proxy serves. Such a cluster is called the *successor*. The functions have no clock and change nothing."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from proxyd.cluster.dial import address_of_url
from proxyd.cluster.node_view import NodeView
from raftd.shared.lineage import ANCESTORS_MAX, Lineage
from raftd.shared.pb.table_pb2 import TableMember, TableUpdate


class ForeignCluster(Exception):
    """The address belongs to a different cluster than the one that this proxyd serves."""


class Replaced(ForeignCluster):
    """The cluster that this proxyd serves is gone, and a restored, forced or newly bootstrapped one has taken
    its place."""


class ForeignMember(NamedTuple):
    """A member of another cluster, and when that cluster first answered at its address."""

    cluster_id: int
    member_id: int
    since: float


@dataclass(slots=True)
class SeenClusters:
    """Which clusters a proxy has seen, where and when."""

    abandoned: tuple[int, ...] = ()
    """The ids of the clusters that the proxy has served before, the most recent first."""
    found_at: str = ""
    """The address at which the proxy found the current cluster as a successor. It is cleared when a watch of
    that address ends."""
    foreign: dict[str, ForeignMember] = field(default_factory=dict)
    """The other cluster that last answered at each address."""
    led_at: float = 0.0
    """When a leader of the current cluster last reported."""


class ServedCluster(NamedTuple):
    """The parts of the leader table on which the decision depends. `views` are by address."""

    id: int
    lineage: Lineage | None
    members: Sequence[TableMember]
    views: Mapping[str, NodeView]
    endpoints: Sequence[str]
    has_leader: bool
    has_users: bool
    election_timeout_s: float
    seen_clusters: SeenClusters


def judge_foreign(served: ServedCluster, address: str, update: TableUpdate) -> ForeignCluster:
    """Return the exception for an update from another cluster: `Replaced` if the proxy should switch."""
    text = f"cluster {update.cluster_id:x}, but this proxyd serves cluster {served.id:x}"
    if not _may_show_successor(served, address, update):
        return ForeignCluster(
            f"{text}; correct the --advertise-client-urls that contain this address, which proxyd dials "
            "when that member does not respond at any of the --endpoints"
        )
    if _is_successor(served, address, update):
        return Replaced(text)
    if _lacks_users(served, update):
        text += ", and that one has no users"
    return ForeignCluster(f"{text}; stop that node or, if its cluster is the right one, restart proxyd")


def seen_clusters_after(replaced: ServedCluster, found_at: str, led_at: float) -> SeenClusters:
    """Return what a proxy still remembers once it has switched to the successor at `found_at`."""
    still_foreign = {
        address: foreign_member
        for address, foreign_member in replaced.seen_clusters.foreign.items()
        if address in replaced.endpoints and _has_coexisted(replaced, address)
    }
    abandoned = (replaced.id, *replaced.seen_clusters.abandoned)[:ANCESTORS_MAX]
    return SeenClusters(abandoned, found_at, still_foreign, led_at)


def _may_show_successor(served: ServedCluster, address: str, update: TableUpdate) -> bool:
    """True if a foreign cluster at this address may count as a successor. Any endpoint qualifies, because the
    operator has chosen it. An advertised address may lead anywhere from this machine, even to a clone of the
    served cluster. It qualifies only if a member has answered there before, and never for an unrelated
    cluster."""
    return address in served.endpoints or (address in served.views and _is_related(served, update))


def _is_successor(served: ServedCluster, address: str, update: TableUpdate) -> bool:
    """True if the foreign cluster at `address` has replaced the served one. That is not the case for a copy
    that runs alongside a working cluster, or for an unrelated cluster at a misconfigured endpoint."""
    lineage = Lineage.of_table(update)
    is_ancestor = served.lineage is not None and served.lineage.shared_with(lineage.id) > 0
    is_abandoned = is_ancestor or lineage.id in served.seen_clusters.abandoned
    if lineage.shared_with(served.id) > 0 and not is_abandoned:
        return not served.has_leader  # a lost minority may still be running
    if any(view.live and view.member_id for view in served.views.values()):
        return False
    if served.seen_clusters.found_at not in ("", address):
        return False  # a stale node of the previous cluster may merely have answered first
    if _lacks_users(served, update):
        return False
    if is_abandoned or not lineage.ancestors:
        # An old or newly bootstrapped cluster can appear by accident, so require half the members' addresses.
        return _is_displaced_by(served, lineage.id)
    advertised = [address_of_url(url) for member in served.members for url in member.client_urls]
    # A recovered copy of some other cluster counts if it answers at the address of a member, or else if the
    # two clusters have not been seen running side by side.
    is_in_place = address in advertised or any(view.address == address for view in _last_views(served))
    return is_in_place or not _has_coexisted(served, address)


def _lacks_users(served: ServedCluster, update: TableUpdate) -> bool:
    """True if the foreign cluster is unrelated and has no authentication, although the served cluster has.
    Switching to it would let every client do everything."""
    return served.has_users and not update.policy and not _is_related(served, update)


def _is_related(served: ServedCluster, update: TableUpdate) -> bool:
    """True if the foreign cluster shares its past with the served one, or with one that was served before."""
    known_ids = {served.id, *served.seen_clusters.abandoned}
    if served.lineage:
        known_ids.update(fork.parent for fork in served.lineage.ancestors)
    return not known_ids.isdisjoint([update.cluster_id, *(fork.parent for fork in update.history.ancestors)])


def _is_displaced_by(served: ServedCluster, cluster_id: int) -> bool:
    """True if the cluster `cluster_id` has answered at the addresses of so many members that the remaining
    members are not a majority. The served cluster is then gone for good, and not just unreachable."""
    taken = {
        address for address, seen in served.seen_clusters.foreign.items() if seen.cluster_id == cluster_id
    }
    members = [member for member in served.members if member.client_urls]
    displaced = [member for member in members if _addresses_of(served, member) & taken]
    return bool(displaced) and 2 * len(displaced) >= len(members)


def _addresses_of(served: ServedCluster, member: TableMember) -> set[str]:
    """Return the member's addresses. If the member has answered only at other addresses than it advertises,
    as through a tunnel, its advertised addresses may lead anywhere. They then count only if they are
    endpoints."""
    advertised = {address_of_url(url) for url in member.client_urls}
    answered = {view.address for view in _last_views(served) if view.member_id == member.id}
    return answered | advertised.intersection(served.endpoints) if answered else advertised


def _last_views(served: ServedCluster) -> list[NodeView]:
    """Return the views, leaving out each address that its node has since left for another address."""
    views = served.views.values()
    return [
        view
        for view in views
        if view.heard_at + view.pause_s + served.election_timeout_s
        >= max(other.heard_at for other in views if other.member_id == view.member_id)
    ]


def _has_coexisted(served: ServedCluster, address: str) -> bool:
    """True if the served cluster still had a leader well after the foreign one first answered there."""
    since = served.seen_clusters.foreign[address].since
    return served.seen_clusters.led_at > since + served.election_timeout_s
