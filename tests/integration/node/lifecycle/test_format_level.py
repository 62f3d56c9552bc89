"""The cluster's format level is replicated, so a member that is down does not count as an old release."""

import pytest

from raftd.kv.schema.log_entry import COMMANDS_FORMAT, PAYLOAD_FORMAT, USERS_FORMAT, WRITE_SETS_FORMAT
from raftd.peers import bootstrap, links
from raftd.shared.errors import Status
from tests.integration.node.lifecycle.recoveries import add_root, crash, start
from tests.support.nodes.serving import serving
from tests.support.waiting import until


def levels(members):
    return {member.server.membership.cluster.payload_format for member in members.all}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("founded_with", [PAYLOAD_FORMAT, 0], ids=["this release", "an earlier release"])
async def test_a_stopped_member_does_not_count_as_old(tmp_path, monkeypatch, founded_with):
    monkeypatch.setattr(bootstrap, "PAYLOAD_FORMAT", founded_with)
    monkeypatch.setattr("raftd.duties.member_changes.INTERVAL_S", 0.01)
    async with serving(tmp_path, 3) as members:
        await until(lambda: levels(members) == {PAYLOAD_FORMAT})
        await crash(*members.all)
        first, second, _ = members.all
        await start(members, first, second)
        await add_root(first)
        assert (
            first.server.core.links.payload_format
            == second.server.core.links.payload_format
            == PAYLOAD_FORMAT
        )


@pytest.mark.parametrize("its_format", [WRITE_SETS_FORMAT, COMMANDS_FORMAT])
async def test_the_level_falls_with_a_member_that_goes_back_to_an_older_release(
    tmp_path, monkeypatch, its_format
):
    monkeypatch.setattr("raftd.duties.member_changes.INTERVAL_S", 0.01)
    async with serving(tmp_path, 3) as members:
        older = (await members.followers())[0]
        announce = links.PeerLinks._metadata

        def announce_older(self, peer):
            is_older = self._identity.node_id == older.node.raft.node_id
            return announce(self, peer) | ({"raftd-payload": str(its_format)} if is_older else {})

        await older.stop()
        monkeypatch.setattr(links.PeerLinks, "_metadata", announce_older)
        await start(members, older)
        await until(lambda: max(levels(members)) < USERS_FORMAT)
        await crash(*members.all)
        others = [member for member in members.all if member is not older]
        await start(members, *others)
        with pytest.raises(Status, match="older release"):
            await add_root(others[0])
        assert others[0].server.core.links.too_old_for_large_requests() == (its_format == COMMANDS_FORMAT)
