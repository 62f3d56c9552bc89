"""A node that returns to an image from before its cluster grew stops, and keeps what it has."""

import shutil
from dataclasses import replace

from raftd.store.errors import SplitOff
from tests.integration.node.lifecycle.recoveries import crash, start
from tests.support.nodes.growing import growing, join
from tests.support.waiting import until


async def test_a_split_off_node_stops_once_a_member_reaches_it_and_stays_stopped_until_forced(tmp_path):
    def copy(name):
        """A refused start keeps its directory locked, so each start gets a copy."""
        return shutil.copytree(first.configuration.directory, tmp_path / name)

    async with growing(tmp_path, 2) as members:
        first, second = members.all
        await crash(first)
        image = copy("image")
        await start(members, first)
        await join(members, second)
        await until(lambda: second.server.membership.changed_at.entry)
        await crash(first, second)
        await start(members, first, data_dir=image)
        await first.put(b"key", b"only here")
        first.may_be_refused = True
        await start(members, second)
        await until(first.ended.is_set)
        assert isinstance(first.refusal, SplitOff)

        await crash(second)
        first.refusal, first.configuration = None, replace(first.configuration, data_dir=copy("again"))
        members.start(first)
        await until(lambda: first.ended.is_set() or first.process.is_ready.is_set())
        assert isinstance(first.refusal, SplitOff)
        await start(members, first, data_dir=copy("forced"), force_new_cluster=True)
        assert await first.get(b"key") == b"only here"
