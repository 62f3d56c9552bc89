"""A cluster forms, and refuses unknown nodes, over real gRPC on loopback."""

import pytest
import trio

from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.peers.bootstrap import FormationRefused
from raftd.store import ClusterIdentity, form_cluster
from tests.integration.node.lifecycle.newcomers import Newcomer, among


async def test_all_form_the_same_cluster() -> None:
    newcomers = [Newcomer("n1", 11), Newcomer("n2", 22), Newcomer("n3", 33)]
    formed: list[ClusterIdentity] = []

    async def form(newcomer: Newcomer) -> None:
        formed.append(await newcomer.handshake.form())

    async def act() -> None:
        async with trio.open_nursery() as nursery:
            for newcomer in newcomers:
                nursery.start_soon(form, newcomer)

    await among(newcomers, act)
    assert formed == [form_cluster("token", [newcomer.me for newcomer in newcomers], PAYLOAD_FORMAT)] * 3


async def test_nobody_forms_before_all_have_answered() -> None:
    """An empty node must know every member before its first vote."""
    one, late = Newcomer("n1", 11), Newcomer("n2", 22)
    formed = trio.Event()

    async def form() -> None:
        await one.handshake.form()
        formed.set()

    async def act() -> None:
        address = one.members["n2"]
        one.members["n2"] = "http://127.0.0.1:1"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(form)
            # n1 answers the others while it is still waiting for their answers.
            late.members["n2"] = "http://127.0.0.1:1"
            await late.handshake.form()
            assert not formed.is_set()
            nursery.cancel_scope.cancel()
        one.members["n2"] = late.members["n2"] = address
        await form()

    await among([one, late], act)


async def refused(asker: Newcomer) -> str:
    with pytest.raises(FormationRefused) as raised:
        await asker.handshake.form()
    return raised.value.text


async def test_another_token_is_refused() -> None:
    one, two = Newcomer("n1", 11), Newcomer("n2", 22, token="other")

    async def act() -> None:
        assert "--initial-cluster-token 'token', not 'other'" in await refused(two)

    await among([one, two], act)


async def test_another_initial_cluster_is_refused() -> None:
    one, two = Newcomer("n1", 11), Newcomer("n2", 22)

    async def act() -> None:
        two.members["n3"] = "http://127.0.0.1:1"
        assert "n1 has --initial-cluster" in await refused(two)

    await among([one, two], act)


async def test_a_wiped_member_is_refused_with_the_reason() -> None:
    """Hazards 43, 77: a wiped directory has a new identity, and the cluster knows the old one."""
    one, two = Newcomer("n1", 11), Newcomer("n2", 23)
    cluster = form_cluster("token", [one.me, Newcomer("n2", 22).me])

    async def act() -> None:
        one.handshake.joined(cluster)
        text = await refused(two)
        assert "knows n2 as member 16, but its data directory is 17" in text
        assert "wiped" in text

    await among([one, two], act)


async def test_a_non_member_is_refused_with_the_reason() -> None:
    one, two = Newcomer("n1", 11), Newcomer("n9", 99)
    cluster = form_cluster("token", [one.me, Newcomer("n2", 22).me])

    async def act() -> None:
        one.handshake.joined(cluster)
        assert "node n9 is not a member" in await refused(two)

    await among([one, two], act)


async def test_a_wrong_address_is_named() -> None:
    one, two, three = Newcomer("n1", 11), Newcomer("n2", 22), Newcomer("n3", 33)

    async def act() -> None:
        for newcomer in (one, two, three):
            newcomer.members["n1"], newcomer.members["n2"] = newcomer.members["n2"], newcomer.members["n1"]
        text = await refused(three)
        assert "--initial-cluster has the wrong address" in text

    await among([one, two, three], act)


async def test_a_copied_directory_is_refused() -> None:
    one, two = Newcomer("n1", 11), Newcomer("n2", 11)

    async def act() -> None:
        assert "one is a copy" in await refused(two)

    await among([one, two], act)
