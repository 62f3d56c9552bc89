"""Finds out what is running at the addresses of the nodes that this node is not connected to.

`clientctl doctor` relies on this to detect two problems that it cannot see directly: a node without a cluster
serves no clients, and a node that belongs to another cluster looks healthy by itself.
"""

from collections import Counter
from typing import Final

import trio

from raftd.node.membership import Membership
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import Dial, clusters_at
from raftd.peers.links import PeerLinks
from raftd.shared.errors import Status
from raftd.shared.log import get_logger
from raftd.shared.reasons import NOT_SENT_REASONS, Reason

log = get_logger()

QUERY_INTERVAL_S: Final = 3.0
LASTING_FAILURES: Final = 3
"""A failure is logged once this many queries in a row have failed for the same reason."""


class AbsentNodes:
    """Queries the disconnected members, and the nodes in --initial-cluster that are not members."""

    def __init__(
        self, configuration: NodeConfiguration, membership: Membership, links: PeerLinks, dial: Dial
    ) -> None:
        self._configuration = configuration
        self._membership = membership
        self._links = links
        self._dial = dial
        self._cluster_ids: dict[str, int] = {}
        self._failures: Counter[tuple[str, Reason | None]] = Counter()
        """The number of consecutive failed queries, by node name and failure reason."""

    async def run(self) -> None:
        """Query the absent nodes periodically, until cancelled."""
        while True:
            failures: dict[str, Status] = {}
            cluster_ids = await clusters_at(self._absent(), self._configuration.name, self._dial, failures)
            self._log_lasting(failures)
            for name, cluster_id in cluster_ids.items():
                # Warn unless the node has no cluster, is in this one, or had the same id at the last query.
                if cluster_id not in (0, self._membership.cluster_id, self._cluster_ids.get(name)):
                    log.warning(
                        "a node that should be a member belongs to another cluster",
                        peer=name,
                        cluster=f"{cluster_id:x}",
                        remedy='see "belongs to another cluster" in the runbook',
                    )
            self._cluster_ids = cluster_ids
            await trio.sleep(QUERY_INTERVAL_S)

    def _log_lasting(self, failures: dict[str, Status]) -> None:
        """Log once why a node cannot be reached. A brief failure, such as a restart, is not logged."""
        current = [(name, failure.reason) for name, failure in failures.items()]
        self._failures = Counter({failure: self._failures[failure] + 1 for failure in current})
        for (name, reason), count in self._failures.items():
            if count == LASTING_FAILURES and reason in NOT_SENT_REASONS:
                is_dropped = reason is Reason.CONNECTION_DROPPED
                remedy = "start its machine, or open its peer port" if is_dropped else "see its own log"
                log.warning("cannot connect to a peer", peer=name, reason=failures[name].text, remedy=remedy)

    def clusters(self) -> dict[str, int]:
        """Return the cluster id of each absent node that answers, by name; 0 if it has no cluster."""
        absent = self._absent()
        return {name: cluster_id for name, cluster_id in self._cluster_ids.items() if name in absent}

    def _absent(self) -> dict[str, str]:
        """Return the peer URLs of the absent nodes, by name."""
        members, connected = self._membership.members, self._links.connected()
        names = {self._configuration.name, *(member.name for member in members)}
        urls = {url for member in members for url in member.peer_urls}
        listed = self._configuration.members.items()
        return {name: url for name, url in listed if name not in names and url not in urls} | {
            member.name or member.expected_name or f"{member.id:x}": member.peer_urls[0]
            for member in members
            if not connected.get(member.id, True)
        }
