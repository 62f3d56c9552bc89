"""The cluster's format level is replicated, so a member that is down does not count as an old release."""

import pytest

from raftd.kv.schema.log_entry import PAYLOAD_FORMAT
from raftd.peers import links
from tests.integration.node.lifecycle.recoveries import add_root, bootstrap_at_level, crash, start
from tests.support.nodes.serving import serving
from tests.support.waiting import until


def levels(members):
    return {member.server.membership.cluster.payload_format for member in members.all}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("bootstrapped_with", [PAYLOAD_FORMAT, 0], ids=["this release", "an earlier release"])
async def test_a_stopped_member_does_not_count_as_old(tmp_path, monkeypatch, bootstrapped_with):
    bootstrap_at_level(monkeypatch, bootstrapped_with)
    monkeypatch.setattr("raftd.duties.member_changes.INTERVAL_S", 0.01)
    async with serving(tmp_path, 3) as members:
        await until(lambda: levels(members) == {PAYLOAD_FORMAT})
        await crash(*members.all)
        first, second, _ = members.all
        await start(members, first, second)
        await add_root(first)
        assert first.server.core.links.format_level == second.server.core.links.format_level == PAYLOAD_FORMAT


async def test_a_member_from_before_the_first_release_is_refused_until_it_is_upgraded(tmp_path, monkeypatch):
    async with serving(tmp_path, 3) as members:
        leader, (older, _) = await members.leader(), await members.followers()
        announce = links.PeerLinks._metadata

        def announce_older(self, peer):
            is_older = self._identity.node_id == older.node.raft.node_id
            return announce(self, peer) | ({"raftd-payload": str(links.OLDEST_LEVEL - 1)} if is_older else {})

        def refusal():
            return older.server.core.links._peers[leader.node.node_id].refusal or ""

        await older.stop()
        with monkeypatch.context() as patch:
            patch.setattr(links.PeerLinks, "_metadata", announce_older)
            await start(members, older)
            await until(lambda: "stop all members, upgrade them" in refusal())
            revision = (await leader.put(b"key", b"value")).header.revision
            await leader.put(b"later", b"value")
            assert older.node.revision < revision
            await older.stop()
        await start(members, older)
        assert await older.get(b"key") == b"value"
