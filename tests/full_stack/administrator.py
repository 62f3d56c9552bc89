"""Changes the members and the leader, and asks for the state of the cluster, by the calls that people use."""

from collections.abc import Awaitable
from functools import partial
from typing import Any

import trio

from clientctl.client import Client
from clientctl.connection.link import MAINTENANCE
from clientctl.errors import KeyValueError
from raftd.shared.pb import rpc_pb2 as rpc
from tests.full_stack.accounts import ROOT_PASSWORD
from tests.full_stack.actor import RETRY_S, Actor
from tests.full_stack.addresses import ADMINISTRATOR, NODE_NAMES, endpoint_of, peer_url_of
from tests.full_stack.cluster import Cluster, Server
from tests.full_stack.vocabulary import means
from tests.harness.histories.access import ROOT

TIMEOUT_S = 2.0


class Administrator(Actor):
    def __init__(self, cluster: Cluster) -> None:
        endpoints = [endpoint_of(name) for name in cluster.proxies]
        user = {"user": ROOT, "password": ROOT_PASSWORD} if cluster.has_users else {}
        super().__init__(ADMINISTRATOR, cluster, partial(Client, endpoints, timeout=TIMEOUT_S, **user))
        self.members: dict[str, rpc.Member] = {}
        """As last listed."""
        self.has_changed_members = False
        self._spare = [name for name in cluster.possible_nodes if name not in cluster.first_nodes]

    @means("adds a member", 3)
    async def add(self, *, learner: bool = False) -> None:
        self.has_changed_members = True
        if self._spare:
            name = self._spare.pop(0)
            await self.insist_on_member(name, learner=learner)
            self.cluster.servers[name] = Server(self.cluster, name)
            self.cluster.servers[name].start()

    async def insist_on_member(self, name: str, *, learner: bool = False) -> None:
        while name not in await self.list_members():
            await self._try(self.connection.member_add([peer_url_of(name)], learner=learner, name=name))

    @means("adds a learner")
    async def add_learner(self) -> None:
        await self.add(learner=True)

    @means("promotes the learners")
    async def promote(self) -> None:
        for member in (await self.list_members()).values():
            if member.isLearner:
                await self._try(self.connection.member_promote(member.ID))

    @means("removes {node}", 3)
    async def remove(self, node: str) -> None:
        self.has_changed_members = True
        name = self.cluster.server_in(node)
        if member := (await self.list_members()).get(name):
            self.story.tell(f"{name} is to be removed")
            self.cluster.servers[name].may_be_removed = True
            await self._try(self.connection.member_remove(member.ID))

    @means("lets a follower lead", 5)
    async def move_leader(self) -> None:
        await self.let_lead("follower")

    @means("lets the former leader lead")
    async def move_leader_back(self) -> None:
        if former := [name for name in self.story.leaders if name != self.cluster.leader]:
            await self.let_lead(former[-1])

    @means("lets {node} lead")
    async def let_lead(self, node: str) -> None:
        if member := (await self.list_members()).get(self.cluster.server_in(node)):
            request = rpc.MoveLeaderRequest(targetID=member.ID)
            await self._try(self.connection.call_once(MAINTENANCE["MoveLeader"], request))

    async def list_members(self) -> dict[str, rpc.Member]:
        while not (listed := await self._try(self.connection.member_list())):
            continue
        names = {peer_url_of(name): name for name in NODE_NAMES}
        self.members = {names.get(url, url): member for member in listed.members for url in member.peerURLs}
        return self.members

    async def await_no_leases(self) -> None:
        while not (listed := await self._try(self.connection.leases())) or listed.leases:
            await trio.sleep(RETRY_S)

    async def await_equal_tables(self) -> None:
        """Wait until all members have one checksum of all their rows."""
        ask = partial(self.connection.call_once, MAINTENANCE["Hash"], rpc.HashRequest())
        while True:
            sums = [await self._try(ask(endpoint=endpoint_of(name))) for name in await self.list_members()]
            if all(sums) and len({(it.hash, it.header.revision) for it in sums}) == 1:
                return
            await trio.sleep(RETRY_S)

    async def _try(self, call: Awaitable[Any]) -> Any:
        """Return the reply, or None after a failure and a pause."""
        try:
            return await call
        except KeyValueError as error:
            self.story.tell(f"{self.name}: {error}")
            return await trio.sleep(RETRY_S)
