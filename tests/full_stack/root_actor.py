"""An actor that makes plain calls as root, at a proxy or a node that the seed chooses."""

from functools import partial

import trio
from google.protobuf.message import Message

from clientctl.errors import KeyValueError
from raftd.shared.transport.client.channel import connect
from tests.full_stack.accounts import Account
from tests.full_stack.actor import RETRY_S, Actor
from tests.full_stack.addresses import endpoint_of
from tests.full_stack.cluster import Cluster
from tests.full_stack.connections import Plain
from tests.harness.histories.access import ROOT
from tests.harness.histories.records import one_line

TIMEOUT_S = 2.0


class RootActor(Actor):
    def __init__(self, name: str, cluster: Cluster) -> None:
        servers = [*cluster.proxies, *cluster.first_nodes]
        cluster.world.random(name).shuffle(servers)
        self.account = Account(cluster, ROOT)
        super().__init__(
            name, cluster, partial(Plain.to, connect, list(map(endpoint_of, servers)), self.account)
        )

    async def ask(self, request: Message, connection: Plain | None = None) -> Message | KeyValueError:
        """Return the response; or, after a pause, the error."""
        connection = connection or self.connection
        try:
            response = await connection.call(request, TIMEOUT_S, await connection.credentials())
        except KeyValueError as error:
            self.story.tell(f"{self.name}: {one_line(request)} → {error}")
            await trio.sleep(RETRY_S)
            return error
        self.story.tell(f"{self.name}: {one_line(request)} → done")
        return response
