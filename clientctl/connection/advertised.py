"""Dials the addresses that members advertise.

From this machine, such an address may lead to another member or even to another cluster. So code that takes a
URL from a reply wraps it in an `AdvertisedUrl`, and `dial_endpoint` then checks the server's ids before it
sends a call. The endpoints that the user has given are plain strings, and are not checked.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from clientctl.arguments.endpoints import AdvertisedUrl, parse_endpoint
from clientctl.connection.link import Dial, Link, unwrapped
from clientctl.errors import NotDone
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.transport.client.channel import Channel


class ForeignServer(NotDone):
    """An advertised URL leads to another cluster."""


def urls_to_cluster(urls: Iterable[str], cluster_id: int) -> list[AdvertisedUrl]:
    """Return endpoints that may lead to any member or proxy of the cluster, as a load balancer does."""
    return [AdvertisedUrl(url, cluster_id) for url in urls]


def urls_to_each_member(
    urls_by_id: Iterable[tuple[int, Iterable[str]]], cluster_id: int
) -> list[AdvertisedUrl]:
    """Return endpoints that must each lead to their own member, and not to a proxy. Members behind one load
    balancer may advertise the same URL, so do not put the result into a set."""
    return [
        AdvertisedUrl(url, cluster_id, member_id, is_member_itself=True)
        for member_id, urls in urls_by_id
        for url in urls
    ]


def dial_endpoint(dial: Dial, endpoint: str) -> AbstractAsyncContextManager[Link]:
    """Dial a given or an advertised endpoint. Raises ValueError if it is malformed."""
    address = parse_endpoint(endpoint)
    if isinstance(endpoint, AdvertisedUrl):
        expected = ExpectedServer(address, endpoint.cluster_id, endpoint.member_id, endpoint.is_member_itself)
        return dial_expected(dial, expected)
    return dial(address)


@asynccontextmanager
async def dial_expected(dial: Dial, expected: ExpectedServer) -> AsyncIterator[Link]:
    """Open a link that sends nothing to any other server. It raises `WrongServer` instead, on entry or from
    its calls."""
    async with dial(expected.address) as link:
        bare = unwrapped(link)
        if isinstance(bare, Channel):
            await bare.check_connections(expected.check)
        else:  # a link from a custom dial function, which is a single connection
            await expected.check(bare)
        yield link
