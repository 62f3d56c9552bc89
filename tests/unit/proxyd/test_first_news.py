"""A proxy that has not heard of users yet does not conclude that there are none."""

import pytest
import structlog
import trio

from proxyd.pages.keys_page import KeysPage
from proxyd.proxy import Proxy
from proxyd.user_proxies import UserProxies
from raftd.serving.transport.local_calls import AwaitedCall
from raftd.shared import errors
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import RangeRequest
from raftd.shared.tls.identity import Identity, Role
from tests.unit.proxyd.conftest import Setting


@pytest.fixture
async def unheard(cluster):
    """A proxy whose nodes are silent. `read` is that of a client with a certificate."""
    for node in cluster.nodes.values():
        node.muted = True
    proxy = Proxy(cluster.addresses, cluster.dial, structlog.get_logger())
    users = UserProxies(proxy)
    ((method, start),) = [
        service.methods["Range"] for service in users.services() if "Range" in service.methods
    ]
    call = AwaitedCall(method, start, (), "ipv4:127.0.0.1:50000")
    call.request = RangeRequest(key=b"key", serializable=True).SerializeToString()
    call.identity = Identity("cluster", Role.CLIENT, "app", user="app")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(proxy.run)
        nursery.start_soon(users.run)
        setting = Setting(proxy, cluster, nursery, [])
        setting.read = setting.start(call.result)
        yield setting
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("has_users", [True, False])
async def test_a_certificates_call_waits_for_a_current_node(autojump_clock, unheard, has_users):
    page = unheard.start(KeysPage(unheard.proxy, may_change=False).permissions)
    unheard.cluster.nodes[3].muted = False  # it has no leader, and knows of no users
    await trio.sleep(0.5)
    assert unheard.proxy.table.members
    for node in unheard.cluster.nodes.values():
        node.muted, node.policy = False, int(has_users)
    unheard.cluster.elect(1, term=1)
    await unheard.read.wait()
    assert bool(unheard.proxy.users) == (await page.wait())["has_users"] == has_users


async def test_without_a_quorum_a_node_is_believed_in_the_end(autojump_clock, unheard):
    unheard.cluster.nodes[3].muted = False
    await unheard.read.wait()


async def test_without_news_the_call_may_be_retried(autojump_clock, unheard):
    await unheard.read.done.wait()
    assert (unheard.read.error.code, unheard.read.error.known_outcome) == (
        errors.UNAVAILABLE,
        Outcome.NOT_DONE,
    )
