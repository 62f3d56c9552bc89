"""Keeps clients away from a node that has bootstrapped an empty cluster at the address of another cluster's
member.

The first node of a cluster that has grown still has flags that name only itself. If it loses its volume, it
bootstraps a new cluster, and only the calls of its former peers reveal the mistake. Those calls end when the
member is removed, but clients may still list the node, so it stands aside permanently. A node that has taken
writes keeps serving: there, the call more likely comes from a mistaken `member add`.
"""

from typing import Final

import trio

from raftd.lifecycle.assembly.core import Core
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.shared.limits import CHECK_S, REQUEST_TIMEOUT_S
from raftd.shared.log import get_logger
from raftd.shared.presence import is_present
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.settings.unix_urls import socket_path
from raftd.store.files.directory import EXPECTED_ELSEWHERE_FILE, mark_directory
from raftd.store.store import BOOTSTRAP_INDEX

log = get_logger()

LISTEN_S: Final = 3 * CHECK_S
"""Members redial a peer after CHECK_S at most."""


class FormerCluster:
    """The constructor blocks."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._is_dialled = trio.Event()
        self._is_decided = trio.Event()
        node = core.node
        # A restored cluster begins above revision 1, without having taken a write.
        self._first_revision = node.revision if node.tables.applied_index <= BOOTSTRAP_INDEX else 1
        core.links.on_other_cluster = self._note_call
        if is_present(core.store.files / EXPECTED_ELSEWHERE_FILE):
            self._stand_aside()

    async def listen(self) -> None:
        """Give members on other machines time to dial a lone node without writes, before it serves any
        client."""
        if self._is_lone and not self._has_writes and _has_network_address(self._core.configuration):
            with trio.move_on_after(LISTEN_S):
                await self._is_dialled.wait()
        if self._is_dialled.is_set():
            with trio.move_on_after(REQUEST_TIMEOUT_S):  # a long replay means that it has writes
                await self._is_decided.wait()

    async def run(self) -> None:
        """Stand aside if another cluster dials this node before its first write."""
        node = self._core.node
        await self._is_dialled.wait()
        while not node.is_settled:  # until then, its writes may be only in the log
            with trio.move_on_after(CHECK_S):
                await node.wait_change()
        if self._is_lone and not self._has_writes and not node.is_expected_elsewhere:
            self._stand_aside()
            node.announce()
            await trio.to_thread.run_sync(mark_directory, self._core.store.files, EXPECTED_ELSEWHERE_FILE)
        self._is_decided.set()

    @property
    def _is_lone(self) -> bool:
        cluster = self._core.membership.cluster
        return len(cluster.members) == 1 and not cluster.removed

    @property
    def _has_writes(self) -> bool:
        return self._core.node.revision > self._first_revision

    def _note_call(self, cluster_id: int) -> None:
        # A node that a restore has left out must not stop the restored cluster.
        if self._is_lone and not any(it.parent == cluster_id for it in self._core.lineage.ancestors):
            self._is_dialled.set()

    def _stand_aside(self) -> None:
        log.error(
            "another cluster expects a member at this address, so this node is not serving clients",
            remedy="stop it, and move its data directory aside; then start it with all members of that "
            "cluster in --initial-cluster, or on its own once that cluster has removed the member",
        )
        self._core.node.is_expected_elsewhere = True


def _has_network_address(configuration: NodeConfiguration) -> bool:
    return any(
        not (socket_path(url) or is_loopback(split_address(address_of(url))[0]))
        for url in configuration.peer_urls
    )
