"""Rewording our own messages changes no decision.

`tests/repository/project/test_sentences.py` checks the source for the decisions that no scenario here
reaches.
"""

import re
from dataclasses import replace

import pytest

from clientctl.cli.hints import hint_for
from clientctl.client import Client
from clientctl.connection.link import dialling
from clientctl.errors import NotDone, ReplyLost
from clientctl.tools.doctor.broken_paths import health_condition_in
from clientctl.tools.members.cluster_status import fetch_cluster_status
from clientctl.user import User
from raftd.config import LARGE_REPLY_BYTES
from raftd.node.health import HealthCondition
from raftd.peers.bootstrap import ClusterExists, FormationRefused, OtherOrigin, address_of
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.ports import PortGuard
from raftd.shared.reasons import Reason
from raftd.store import form_cluster
from tests.integration.node.lifecycle.former_members import JOINING, is_refused_with_its_data, lose_log
from tests.integration.node.lifecycle.newcomers import Newcomer, among
from tests.integration.node.lifecycle.recoveries import force
from tests.support.methods import KV
from tests.support.nodes.growing import growing, join
from tests.support.nodes.serving import proxy_of, serving
from tests.support.nodes.sickness import full as full
from tests.support.nodes.sickness import until_closed
from tests.support.retries import overwrite_and_retry
from tests.support.tls import client_ports
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S, until


@pytest.fixture(autouse=True)
def reword(monkeypatch):
    """Replace every word of every failure that is not etcd's, and of every health condition."""
    initialize = Status.__init__

    def reworded(status, *arguments, **facts):
        initialize(status, *arguments, **facts)
        if not errors.is_etcd_error(status):
            own = errors.own_text(status)
            status.text = re.sub("[A-Za-z]+", "word", own) + status.text[len(own) :]

    monkeypatch.setattr(Status, "__init__", reworded)
    monkeypatch.setattr("raftd.kv.sessions.REPLY_GONE_TEXT", "word")
    for number, condition in enumerate(HealthCondition):
        monkeypatch.setattr(condition, "_value_", f"word {number}")


@pytest.mark.parametrize(
    ("state", "refusal", "is_empty"),
    [
        ("knows another directory", ClusterExists, False),
        ("has other members", ClusterExists, False),
        ("waits to rejoin", ClusterExists, True),
        ("lists other members", FormationRefused, True),
        ("has another token", OtherOrigin, False),
    ],
)
async def test_an_initial_member_learns_whether_a_cluster_exists_and_who_is_empty(state, refusal, is_empty):
    initial_member, peer = (
        Newcomer("n1", 11),
        Newcomer("n2", 22, "other" if state == "has another token" else "token"),
    )
    if state == "knows another directory":
        peer.handshake.joined(form_cluster("token", [replace(initial_member.me, id=10), peer.me]))
    if state == "has other members":
        peer.handshake.joined(form_cluster("token", [peer.me]))
    peer.handshake.has_seen_cluster = state == "waits to rejoin"

    async def ask():
        if state == "lists other members":
            del peer.members["n1"]
        with pytest.raises(FormationRefused) as refused:
            await initial_member.handshake.form()
        assert refused.type is refusal
        member = replace(peer.me, peer_urls=(initial_member.members["n2"],))
        assert bool(await initial_member.handshake.empty_members([member])) is is_empty

    await among([initial_member, peer], ask)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_removed_node_starts_over(tmp_path, is_damaged):
    # Not an initial member, whose tables would not name its cluster.
    async with growing(tmp_path, 3) as members:
        remaining, other, removed = members.all
        removed.configuration = replace(removed.configuration, rejoin_if_removed=True)
        await join(members, other)
        await join(members, removed)
        await removed.put(b"key", b"value")
        await removed.flush_tables()
        await removed.stop()
        async with Client([remaining.address], timeout=BOUND_S) as client:
            await client.member_remove(removed.node.raft.node_id)
        if is_damaged:
            lose_log(removed)
        members.start(removed)
        await until(lambda: JOINING in removed.process.told)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_node_that_a_forced_cluster_left_out_keeps_its_data(tmp_path, is_damaged):
    async with growing(tmp_path, 2) as members:
        survivor, other = members.all
        other.configuration = replace(other.configuration, rejoin_if_removed=True)
        await join(members, other)
        await other.put(b"key", b"value")
        await other.flush_tables()
        await force(members, survivor)
        if is_damaged:
            lose_log(other)
        assert await is_refused_with_its_data(members, other)


async def test_a_proxy_fetches_a_large_reply_separately(tmp_path):
    async with serving(tmp_path, 1) as members, proxy_of(members) as proxy:
        async with Client([proxy], timeout=BOUND_S) as client:
            for key in ("a/1", "a/2", "a/3"):
                await client.put(key, bytes(LARGE_REPLY_BYTES // 2))
            assert len((await client.get("a/", prefix=True)).kvs) == 3


async def test_a_retry_learns_that_its_write_has_happened(tmp_path):
    async with serving(tmp_path, 1) as members, proxy_of(members) as proxy:
        (node,) = members.all
        await node.put(b"key", bytes(LARGE_REPLY_BYTES // 2))
        with pytest.raises(ReplyLost, match="the write was applied"):
            await overwrite_and_retry(proxy, "key")


async def test_a_write_that_was_never_sent_goes_to_the_next_endpoint(tmp_path, request):
    ports = PortGuard()
    request.addfinalizer(ports.close)
    closed = f"127.0.0.1:{ports.take_free()}"
    async with serving(tmp_path, 1) as members:
        async with Client([closed, members.all[0].address], timeout=BOUND_S) as client:
            await client.call_once(KV["Put"], rpc_pb2.PutRequest(key=b"key", value=b"value"))
        assert await members.all[0].get(b"key") == b"value"


async def test_a_peer_port_is_recognized(tmp_path):
    async with serving(tmp_path, 1) as members:
        async with Client([address_of(members.all[0].configuration.peer_urls[0])], timeout=BOUND_S) as client:
            with pytest.raises(NotDone) as refused:
                await client.get("key")
    assert refused.value.reason is Reason.METHOD_NOT_FOUND
    assert "peer port" in hint_for(refused.value)


@pytest.mark.parametrize("has_password", [False, True])
async def test_a_revoked_certificate_is_named_as_the_cause(tmp_path, has_password):
    ca = EtcdCa(tmp_path, TOOLS["openssl"])
    ca.revoke(tmp_path / "revoked.crl", ca.issue("app", {"CN": "app"}))
    flags = ["--client-cert-auth", f"--client-crl-file={tmp_path / 'revoked.crl'}"]
    async with client_ports.serving("raftd", ca, flags) as port:
        dial = dialling(port.tls("app"))
        dial = User("app", "secret").dialling(dial) if has_password else dial
        async with Client([port.address], dial=dial, timeout=BOUND_S, dial_timeout=0.01) as client:
            with pytest.raises(NotDone) as refused:
                await client.get("key")
    assert "new certificate" in hint_for(refused.value)


async def test_doctor_learns_the_health_condition_of_a_member_that_is_out_of_rotation(tmp_path, full):
    async with serving(tmp_path, 3) as members:
        sick, _ = await members.followers()
        full.add(sick)
        await until_closed(sick)

        async def names_its_condition():
            async with Client([sick.address], dial_timeout=0.01) as client:
                failures = (await fetch_cluster_status(client)).failures.values()
            return list(map(health_condition_in, failures)) == [HealthCondition.FULL_DISK.value]

        await until(names_its_condition)
