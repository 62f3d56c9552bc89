"""A cluster of one member, which others join."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from raftd.shared.pb import rpc_pb2
from tests.support.methods import CLUSTER
from tests.support.nodes.serving import Member, Members, serving
from tests.support.waiting import until


@asynccontextmanager
async def growing(directory: Path, size: int) -> AsyncIterator[Members]:
    """A cluster of one, and `size` - 1 members that can join it."""
    async with serving(directory, size, started=0) as members:
        first, *others = members.all
        first.configuration = replace(
            first.configuration, initial_cluster=first.configuration.initial_cluster[:1]
        )
        for other in others:
            other.configuration = replace(other.configuration, initial_cluster_state="existing")
        members.start(first)
        await first.process.is_ready.wait()
        yield members
        for member in members.all:
            member.process.shutdown_requested.set()


async def add(asked: Member, new: Member, *, is_learner: bool = False) -> int:
    request = rpc_pb2.MemberAddRequest(peerURLs=new.configuration.peer_urls, isLearner=is_learner)
    reply = await asked.call(CLUSTER["MemberAdd"], request)
    assert reply.member.isLearner
    return reply.member.ID


async def join(members: Members, new: Member, *, asked: Member | None = None) -> None:
    """Add a member, and wait until it votes."""
    asked = asked or members.all[0]
    member_id = await add(asked, new)
    members.start(new)
    await until(lambda: new.process.is_ready.is_set() and member_id in new.node.raft.voters)
