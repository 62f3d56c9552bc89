"""What an operator does to whole servers after a disaster."""

import shutil
from dataclasses import replace

import trio

from clientctl.client import Client
from clientctl.user import AUTH
from raftd.peers import bootstrap
from raftd.shared.pb import auth_pb2
from tests.support.nodes.serving import Member, Members
from tests.support.waiting import BOUND_S


def bootstrap_at_level(monkeypatch, level):
    """Make new clusters store this format level, as an earlier release did, even one that is now refused."""
    monkeypatch.setattr(bootstrap, "PAYLOAD_FORMAT", level)
    monkeypatch.setattr(bootstrap, "OLDEST_LEVEL", level)


async def save(members: Members, name="backup.db"):
    """Save a snapshot, and return its path."""
    path = members.all[0].configuration.directory.with_name(name)
    async with Client([members.all[0].address]) as client:
        await client.save_snapshot(path)
    return path


async def crash(*members: Member):
    """Stop members without a transfer of leadership."""
    for member in members:
        member.process.shutdown_forced = True
        member.process.shutdown_requested.set()
    for member in members:
        await member.ended.wait()


async def start(members: Members, *started: Member, **options):
    """Start members with these options changed, and wait until they serve."""
    for member in started:
        member.configuration = replace(member.configuration, **options)
        members.start(member)
    with trio.fail_after(BOUND_S):
        for member in started:
            await member.process.is_ready.wait()


async def refound(members: Members, **options):
    """Start all members again with empty directories."""
    await crash(*members.all)
    for member in members.all:
        shutil.rmtree(member.configuration.directory)
    await start(members, *members.all, **options)


async def restore(members: Members, snapshot, *, bumps=False):
    await refound(members, restore=snapshot, bump_revision=None if bumps else 0)


async def force(members: Members, survivor: Member, **options):
    await crash(*members.all)
    await start(members, survivor, force_new_cluster=True, **{"bump_revision": 0, **options})


async def sign_in(member: Member, name="root", password="secret"):
    """Return a token."""
    request = auth_pb2.AuthenticateRequest(name=name, password=password)
    return (await member.call(AUTH["Authenticate"], request)).token


async def add_root(member: Member):
    await member.call(AUTH["UserAdd"], auth_pb2.AuthUserAddRequest(name="root", password="secret"))
    await member.call(AUTH["UserGrantRole"], auth_pb2.AuthUserGrantRoleRequest(user="root", role="root"))


async def enable_users(member: Member):
    """Enable authentication, and return root's token."""
    await add_root(member)
    await member.call(AUTH["AuthEnable"], auth_pb2.AuthEnableRequest())
    return await sign_in(member)
