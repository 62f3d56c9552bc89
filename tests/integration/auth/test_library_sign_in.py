"""The library's user while authentication is turned on and off."""

from contextlib import asynccontextmanager

import pytest

from clientctl import Client
from clientctl.connection.link import dial
from raftd.shared import errors
from raftd.shared.pb import auth_pb2 as auth
from tests.support.nodes.users import with_users
from tests.support.nodes.via import BEHIND
from tests.support.waiting import BOUND_S


class Lagging:
    """A link whose next sign-ins get the answers of a node that has not applied AuthEnable."""

    def __init__(self, link, answers):
        self._link, self._answers = link, answers

    def __getattr__(self, name):
        return getattr(self._link, name)

    async def unary(self, method, request, **options):
        if isinstance(request, auth.AuthenticateRequest) and self._answers:
            raise self._answers.pop()
        return await self._link.unary(method, request, **options)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["node", "proxy", BEHIND])
@pytest.mark.parametrize("count", [1, 2, 3])
async def test_a_client_signs_in_after_lagging_nodes_deny_that_authentication_is_enabled(
    tmp_path, via, count
):
    """A refusal between two such answers must not be taken for etcd 3.4, where the client sends no token."""
    answers = [errors.AUTH_NOT_ENABLED.status() for _ in range(count)]

    @asynccontextmanager
    async def dial_lagging(address):
        async with dial(address) as link:
            yield Lagging(link, answers)

    async with (
        with_users(tmp_path, via) as (_, channel, _),
        Client(
            [channel.address], dial=dial_lagging, timeout=BOUND_S, user="ann", password="of ann"
        ) as client,
    ):
        await client.put("a/k", "1")
        assert await client.get_value("a/k") == b"1"
    assert not answers
