"""Keeps clients away from a node that has bootstrapped a cluster in the place of another cluster's member.

The first node of a cluster that has grown may still have flags that name only itself. If that node loses its
volume, it bootstraps a new cluster, and only the calls from its former peers reveal the old one. Those calls
end when the member is removed, but clients may still list the node. So a marker file makes the decision to
refuse clients permanent. `raftd.lifecycle.start_rules` has the rule.
"""

import math
from collections.abc import Iterable
from typing import Final

import trio

from raftd.lifecycle.assembly.core import Core
from raftd.lifecycle.recovery_flags import may_be_left_over
from raftd.lifecycle.start_rules import Answer, Conflict, answer_to_caller
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import address_of
from raftd.shared.existence import file_exists
from raftd.shared.limits import CHECK_S
from raftd.shared.log import get_logger
from raftd.shared.pb.peer_pb2 import Expectation, Recovery
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tasks.clock import current_time
from raftd.store.files.directory import EXPECTED_ELSEWHERE_FILE, mark_directory
from raftd.store.store import BOOTSTRAP_INDEX

log = get_logger()

LISTEN_S: Final = 3 * CHECK_S
"""How long a new *lone* node, one whose cluster has never had another member, listens for former peers.
Members redial a peer after CHECK_S at most."""


class FormerCluster:
    """Handles calls between members of different clusters, both as the caller and as the callee. The
    constructor blocks."""

    def __init__(self, core: Core, recovery: Recovery | None) -> None:
        self._core = core
        self._recovery = recovery
        self._has_stopped_serving = trio.Event()
        self._has_leader_since = math.inf
        is_new = core.node.tables.applied_index <= BOOTSTRAP_INDEX
        self._bootstrapped_at = current_time() if is_new else -math.inf
        core.links.expectation_of = self._expectation_of
        core.links.is_caller_left_out = self._answer
        if file_exists(core.store.files / EXPECTED_ELSEWHERE_FILE):
            self._stop_serving()

    async def listen(self) -> None:
        """Give members on other machines time to dial a new lone node, before it serves any client."""
        node = self._core.node
        is_new = node.tables.applied_index <= BOOTSTRAP_INDEX or node.revision <= 1
        if self._is_lone and is_new and _has_network_address(self._core.configuration):
            with trio.move_on_after(LISTEN_S):
                await self._has_stopped_serving.wait()

    async def run(self) -> None:
        """Write the marker file once this node has stopped serving."""
        await self._has_stopped_serving.wait()
        await trio.to_thread.run_sync(mark_directory, self._core.store.files, EXPECTED_ELSEWHERE_FILE)

    @property
    def _is_lone(self) -> bool:
        cluster = self._core.membership.cluster
        return len(cluster.members) == 1 and not cluster.removed

    def _expectation_of(self, member_id: int) -> Expectation:
        member = self._core.membership.cluster.member(member_id)
        # This runs at each attempt to dial, so while a member is missing it samples the leader often enough.
        now, has_leader = current_time(), self._core.node.has_leader
        self._has_leader_since = min(self._has_leader_since, now) if has_leader else math.inf
        return Expectation(
            name=member.name if member else "",
            client_urls=member.client_urls if member else (),
            has_leader=has_leader,
            leader_age_s=max(0, now - self._has_leader_since),
            recovery=self._recovery,
        )

    def _answer(self, cluster_id: int, expected: Expectation | None) -> bool:
        """Act on a call from another cluster. Return True if the caller must stop."""
        if self._has_stopped_serving.is_set():
            return False
        answer = answer_to_caller(self._conflict(cluster_id, expected))
        if answer is Answer.STOP_SERVING:
            self._stop_serving()
            self._core.node.announce()
        return answer is Answer.STOP_CALLER

    def _conflict(self, cluster_id: int, expected: Expectation | None) -> Conflict:
        node, configuration, expectation = (
            self._core.node,
            self._core.configuration,
            expected or Expectation(),
        )
        was_caller_serving = current_time() - expectation.leader_age_s < self._bootstrapped_at
        may_be_leftover = configuration.restore is not None and may_be_left_over(configuration, expectation)
        descends_from_caller = any(ancestor.parent == cluster_id for ancestor in self._core.lineage.ancestors)
        return Conflict(
            member_ran_here=None if expected is None else _is_expected(configuration, expectation),
            caller_has_leader=expectation.has_leader,
            is_lone=self._is_lone,
            # Until the node is settled, writes may be only in the log.
            is_empty=node.is_settled and node.revision <= 1,
            is_recovered=self._recovery is not None,
            has_replaced_caller=descends_from_caller and not was_caller_serving and not may_be_leftover,
        )

    def _stop_serving(self) -> None:
        marker = self._core.store.directory / EXPECTED_ELSEWHERE_FILE
        log.error(
            "another cluster expects a member at this address, so this node is not serving clients",
            remedy=f"its data is kept: to read it, stop this node, delete {marker}, start it on other "
            'ports, and run `clientctl export`; then see "Two clusters at one address" in the membership '
            "reference",
        )
        self._core.node.is_expected_elsewhere = True
        self._has_stopped_serving.set()


def _is_expected(configuration: NodeConfiguration, expected: Expectation) -> bool:
    """True if this node is the member that the caller expects, judging by its client URLs or its name."""
    shared = set(expected.client_urls) & set(configuration.client_urls)
    # A loopback URL identifies a node only among those of one machine.
    if _has_network_url(shared) or (shared and not _has_network_address(configuration)):
        return True
    return expected.name == configuration.name and not expected.may_be_elsewhere


def _has_network_address(configuration: NodeConfiguration) -> bool:
    return _has_network_url(configuration.peer_urls)


def _has_network_url(urls: Iterable[str]) -> bool:
    return any(not (socket_path(url) or is_loopback(split_address(address_of(url))[0])) for url in urls)
