"""Follows the leader of a running cluster, as its endpoints report it."""

import time
from contextlib import suppress
from typing import NamedTuple

import trio

from bench import config
from bench.generator.workload import Workload
from bench.trials.faults import check_voters
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.client import Client
from clientctl.connection.link import LEADER_TABLE, MAINTENANCE, Link
from clientctl.errors import KeyValueError
from clientctl.tools.members.cluster_status import fetch_cluster_status
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import StatusRequest
from raftd.shared.pb.table_pb2 import WatchTableRequest
from raftd.shared.transport.stream import StreamEnded


class Leader(NamedTuple):
    id: int
    term: int
    name: str
    address: str
    is_raftd: bool


async def check_survives_failure(workload: Workload) -> None:
    """Raise ClusterFailed if the cluster has too few members to replace its leader."""
    async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
        try:
            voters = sum(not member.isLearner for member in (await client.member_list()).members)
        except KeyValueError:
            return  # the trial waits for the cluster, and says what is missing
    check_voters(voters)


async def leader_of_whole_cluster(client: Client) -> Leader | str:
    """Return the leader if all members that can be asked follow it, and otherwise a phrase that completes
    "Waiting for"."""
    cluster = await fetch_cluster_status(client)
    if (leader := cluster.leader) is not None:
        following = {
            member
            for member, report in cluster.nodes.items()
            if report.table.leader == leader.table.member_id
        }
        if absent := [cluster.name_of(member.id) for member in cluster.members if member.id not in following]:
            return f"{', '.join(absent)} to run"
        (member,) = (member for member in cluster.members if member.id == leader.table.member_id)
        return Leader(member.id, leader.table.term, member.name, ", ".join(member.client_urls), is_raftd=True)
    if cluster.members:
        return "a leader"
    try:  # etcd sends no reports, so ask each endpoint for its status
        statuses = [await client.status(endpoint) for endpoint in client.endpoints]
        members = (await client.member_list()).members
    except KeyValueError as error:
        return f"all endpoints ({error})"
    # The result is empty unless all endpoints name the same leader.
    leaders = [member for member in members if {member.ID} == {status.leader for status in statuses}]
    term = max(status.raftTerm for status in statuses)
    return (
        Leader(leaders[0].ID, term, leaders[0].name, ", ".join(leaders[0].clientURLs), is_raftd=False)
        if leaders
        else "a leader"
    )


class Succession:
    """Notes when the endpoints first report that the leader is gone, and then a leader of a later term. The
    times are seconds since the epoch."""

    def __init__(self, workload: Workload, leader: Leader) -> None:
        self.lost_at: float | None = None
        self.replaced_at = 0.0
        self.is_replaced = trio.Event()
        self._workload = workload
        self._leader = leader

    async def run(self) -> None:
        """Follow all endpoints, until cancelled."""
        async with trio.open_nursery() as nursery:
            for endpoint in self._workload.endpoints:
                nursery.start_soon(self._follow, endpoint)

    async def _follow(self, endpoint: str) -> None:
        async with self._workload.credentials.dialling()(parse_endpoint(endpoint)) as link:
            while True:
                with suppress(Status, StreamEnded):  # this may be the member that fails
                    await (self._watch(link) if self._leader.is_raftd else self._poll(link))
                await trio.sleep(config.FAILOVER_POLL_S)

    async def _watch(self, link: Link) -> None:
        async with link.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as updates:
            while True:
                for update in await updates.receive_all():
                    self._note(update.term, update.leader)

    async def _poll(self, link: Link) -> None:
        try:
            status = await link.unary(MAINTENANCE["Status"], StatusRequest(), timeout=config.STATUS_TIMEOUT_S)
        except Status as failed:
            if errors.NO_LEADER.matches(failed):
                self._note(self._leader.term, 0)
            raise
        self._note(status.raftTerm, status.leader)

    def _note(self, term: int, leader: int) -> None:
        if self.is_replaced.is_set():
            return
        if (term, leader) == (self._leader.term, self._leader.id):
            return
        now = time.time()
        # If an endpoint lost the leader long ago and no election followed, that was not this failure.
        if self.lost_at is None or now - self.lost_at > config.FAILOVER_TRIAL_S:
            self.lost_at = now
        if leader and term > self._leader.term:
            self.replaced_at = now
            self.is_replaced.set()
