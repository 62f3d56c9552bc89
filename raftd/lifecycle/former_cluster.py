"""Keeps clients away from a lone founder while another cluster expects a member at its address.

The first node of a cluster that has grown still has flags that name only itself. If it loses its volume, it
founds an empty cluster, and only the calls of its former peers show that.
"""

import math
from typing import Final

import trio

from raftd.lifecycle.assembly.core import Core
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.shared.limits import CHECK_S, SLOW_INTERVAL_S
from raftd.shared.log import get_logger
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.settings.unix_urls import socket_path

log = get_logger()

LISTEN_S: Final = 3 * CHECK_S
"""Members redial a peer after CHECK_S at most."""
SILENCE_S: Final = SLOW_INTERVAL_S
"""The node serves again once the other cluster has not dialled it for this long."""


class FormerCluster:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._dialled_at = -math.inf
        self._is_dialled = trio.Event()
        core.links.on_other_cluster = self._note_call

    async def listen(self) -> None:
        """Give the members on other machines time to dial a lone founder, before it serves any client."""
        if self._is_lone_founder and _has_network_address(self._core.configuration):
            with trio.move_on_after(LISTEN_S):
                await self._is_dialled.wait()

    async def run(self) -> None:
        """Let the node serve again whenever the calls have ended. Runs until cancelled."""
        while True:
            await self._is_dialled.wait()
            await trio.sleep_until(self._dialled_at + SILENCE_S)
            if trio.current_time() < self._dialled_at + SILENCE_S:
                continue
            log.warning("the other cluster no longer dials this node, which serves its own data again")
            self._is_dialled = trio.Event()
            self._set(is_expected=False)

    @property
    def _is_lone_founder(self) -> bool:
        cluster = self._core.membership.cluster
        return len(cluster.members) == 1 and not cluster.removed

    def _note_call(self, cluster_id: int) -> None:
        # A node that a restore has left out must not stop the restored cluster.
        if not self._is_lone_founder or any(it.parent == cluster_id for it in self._core.lineage.ancestors):
            return
        self._dialled_at = trio.current_time()
        if not self._is_dialled.is_set():
            log.error(
                "another cluster expects a member at this address, so this node serves no client",
                cluster=f"{cluster_id:x}",
                remedy="to join it, move the data directory aside, and start with all its members in "
                "--initial-cluster; to keep this cluster, stop the other one, or remove the member there",
            )
            self._is_dialled.set()
            self._set(is_expected=True)

    def _set(self, *, is_expected: bool) -> None:
        self._core.node.is_expected_elsewhere = is_expected
        self._core.node.announce()


def _has_network_address(configuration: NodeConfiguration) -> bool:
    return any(
        not (socket_path(url) or is_loopback(split_address(address_of(url))[0]))
        for url in configuration.peer_urls
    )
