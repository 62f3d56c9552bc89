"""The leader records one declaration of the members, and moves members that exchange their addresses."""

from dataclasses import replace

import msgpack
import pytest

from raftd.shared import errors
from raftd.shared.pb.peer_pb2 import MemberChange
from raftd.shared.pb.rpc_pb2 import MemberDeclaration, MemberUpdateRequest, MoveLeaderRequest
from raftd.store.meta.membership import Declaration, encode_membership
from tests.integration.node.lifecycle.member_changes import ALL, CLUSTER, change, member, refusal
from tests.integration.node.lifecycle.recoveries import crash, start
from tests.support.methods import CLUSTER as SERVICE
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import serving
from tests.support.waiting import until

HOUR_MS = 3_600_000
ONE, OTHER = {"n1": "http://10.0.0.1:2380"}, {"n2": "http://10.0.0.2:2380"}
DECLARED = replace(CLUSTER, declaration=Declaration(4, tuple(ONE.items())))


@pytest.mark.parametrize("is_led_by_another", [False, True])
async def test_the_command_that_began_last_wins(tmp_path, is_led_by_another):
    async def declare(names, generation, age_ms):
        given = MemberDeclaration(members=names, generation=generation, age_ms=age_ms)
        reply = await leader.call(SERVICE["MemberUpdate"], MemberUpdateRequest(declaration=given))
        return reply.declaration.generation, dict(reply.declaration.members)

    async with serving(tmp_path, 2) as members:
        leader, (other,) = await members.leader(), await members.followers()
        assert await declare(ONE, 0, HOUR_MS) == (1, ONE)
        if is_led_by_another:
            await leader.call(MAINTENANCE["MoveLeader"], MoveLeaderRequest(targetID=other.node.raft.node_id))
        assert await declare(OTHER, 1, 2 * HOUR_MS) == (1, ONE)
        await other.get(b"key")  # it has applied the declaration
        assert await declare(OTHER, 1, 0 if is_led_by_another else HOUR_MS // 2) == (2, OTHER)


@pytest.mark.parametrize("generation", [3, 5])
@pytest.mark.parametrize(
    ("action", "fields"),
    [
        ("ADD", {"peer_urls": ["http://10.0.0.4:2380"]}),
        ("REMOVE", {"id": 3}),
        ("PROMOTE", {"id": 3}),
        ("DECLARE", {"declared": OTHER}),
    ],
)
def test_a_change_for_another_generation_is_refused(action, fields, generation):
    assert "declared members have changed" in refusal(action, DECLARED, generation=generation, **fields)[1]


@pytest.mark.parametrize("generation", [0, 4])
def test_other_changes_keep_the_declaration(generation):
    assert change("REMOVE", DECLARED, id=3, generation=generation).declaration == DECLARED.declaration


@pytest.mark.parametrize("members", [{}, {f"n{it}": "url" for it in range(16)}, {"n1": "u" * 2000}])
def test_a_declaration_is_bounded(members):
    assert refusal("DECLARE", declared=members)[0] == errors.INVALID_ARGUMENT


def test_a_declaration_only_follows_the_fields_that_earlier_releases_read():
    *known, declaration = msgpack.unpackb(encode_membership(DECLARED))
    assert (known[0], known[3:]) == (2, [[], 0, []])
    assert declaration == [4, [["n1", ONE["n1"]]]]


def move(number, to):
    return {"id": number, "peer_urls": member(to).peer_urls, "client_urls": member(to).client_urls}


def announced(*moves):
    return replace(ALL, moving={it["id"]: MemberChange(**it) for it in moves})


def test_members_that_rotate_their_addresses_move_in_one_change():
    after = change("UPDATE", CLUSTER, announced(move(2, 3), move(3, 1)), **move(1, 2))
    assert [(it.peer_urls, it.client_urls) for it in after.members] == [
        (it.peer_urls, it.client_urls) for it in map(member, (2, 3, 1))
    ]


@pytest.mark.parametrize("others", [(), (move(2, 3),), (move(2, 2),)])
def test_no_member_takes_the_address_of_one_that_stays(others):
    assert refusal("UPDATE", CLUSTER, announced(*others), **move(1, 2)) == errors.PEER_URL_EXISTS


@pytest.mark.slow
async def test_two_nodes_swap_their_addresses(tmp_path):
    async with serving(tmp_path, 3) as members:
        first, second, third = members.all
        await crash(*members.all)
        one, other = second.configuration, third.configuration
        for node, to in ((second, other), (third, one)):
            urls = {"listen_peer_urls": to.listen_peer_urls, "listen_client_urls": to.listen_client_urls}
            node.configuration = replace(node.configuration, **urls)
        listed = tuple((it.configuration.name, it.configuration.listen_peer_urls[0]) for it in members.all)
        await start(members, *members.all, initial_cluster=listed)
        await until(lambda: {(it.name, *it.peer_urls) for it in first.server.membership.members} == {*listed})
