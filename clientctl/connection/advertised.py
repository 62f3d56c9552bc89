"""Dials the addresses that members advertise. Unlike the endpoints that the user has given, such an address
is used for a call only after the server there has shown that it belongs to the cluster."""

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from clientctl.arguments.endpoints import AdvertisedUrl, parse_endpoint
from clientctl.connection.link import Dial, Link, unwrapped
from clientctl.errors import NotDone
from raftd.shared.discovery.server_check import ExpectedServer
from raftd.shared.transport.client.channel import Channel


class ForeignServer(NotDone):
    """An advertised URL leads to another cluster."""


def advertised(
    urls: Iterable[str], cluster_id: int, member_id: int = 0, *, is_member_itself: bool = False
) -> list[str]:
    """Return endpoints for the URLs that a cluster has named. Without `member_id` they may lead to any of its
    members, as a load balancer does. With `is_member_itself`, not even a proxy will do."""
    endpoints: list[str] = []
    for url in map(AdvertisedUrl, urls):
        url.cluster_id, url.member_id, url.is_member_itself = cluster_id, member_id, is_member_itself
        endpoints.append(url)
    return endpoints


def of_each_member(urls_by_id: Iterable[tuple[int, Iterable[str]]], cluster_id: int) -> list[str]:
    """Return endpoints that must each lead to their own member. Several may have the same text."""
    return [
        url
        for member_id, urls in urls_by_id
        for url in advertised(urls, cluster_id, member_id, is_member_itself=True)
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
        else:  # the program's own kind of link, which is one connection
            await expected.check(bare)
        yield link
