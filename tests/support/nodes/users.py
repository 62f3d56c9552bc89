"""Servers with authentication enabled, and calls by their users."""

from contextlib import asynccontextmanager

import pytest
import trio

from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.transport.client.channel import connect
from tests.integration.auth.authentication import METHODS
from tests.support.nodes.serving import serving
from tests.support.nodes.via import address_of, members_for
from tests.support.waiting import BOUND_S


@asynccontextmanager
async def with_users(directory, via, size=1, **options):
    """A server with the users root and ann, who may use all keys that begin with "a/". Yields a function for
    calls by one of them, the channel, and their tokens."""
    async with (
        serving(directory, members_for(via, size), **options) as members,
        address_of(members, via) as address,
        connect(address, isolated=True) as channel,
    ):
        tokens = {}

        async def call(name, request):
            metadata = {"token": tokens[name]} if name else None
            method = METHODS[request.DESCRIPTOR.full_name]
            return await channel.unary(method, request, metadata=metadata, timeout=BOUND_S)

        permission = auth.Permission(permType=auth.Permission.READWRITE, key=b"a/", range_end=b"a0")
        for request in (
            auth.AuthUserAddRequest(name="root", password="of root"),
            auth.AuthUserAddRequest(name="ann", password="of ann"),
            auth.AuthRoleAddRequest(name="a"),
            auth.AuthRoleGrantPermissionRequest(name="a", perm=permission),
            auth.AuthUserGrantRoleRequest(user="ann", role="a"),
            auth.AuthUserGrantRoleRequest(user="root", role="root"),
            auth.AuthEnableRequest(),
        ):
            await call("", request)
        for name in ("root", "ann"):
            request = auth.AuthenticateRequest(name=name, password=f"of {name}")
            tokens[name] = (await call("", request)).token
        assert await error_of(call("", rpc.RangeRequest(key=b"a/"))) == errors.USER_EMPTY
        channel.node, channel.members = (
            (await members.leader() if via == "behind" else members.all[0]).node,
            members,
        )
        channel.served_at = address
        yield call, channel, tokens


async def error_of(call):
    """Return code and text of the error that an awaitable raises."""
    with pytest.raises(Status) as refused:
        await call
    return refused.value.code, refused.value.text


async def responses_until(stream, condition):
    told = []
    with trio.fail_after(BOUND_S):
        while not (told and condition(told[-1])):
            told += await stream.receive_all()
    return told
