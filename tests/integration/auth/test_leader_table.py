"""A proxy's leader table says what the nodes' tables do."""

from clientctl.connection.link import LEADER_TABLE
from raftd.shared.pb.table_pb2 import WatchTableRequest
from tests.support.nodes.users import with_users

OF_THE_SENDER = {"member_id", "members_index", "quorum_round_trip_us"}


async def test_a_proxy_passes_on_every_field_about_the_cluster(tmp_path):
    updates = []
    async with with_users(tmp_path, "proxy") as (_, proxy, _):
        for channel in proxy.members.all[0].channel, proxy:
            async with channel.stream(LEADER_TABLE["Watch"], WatchTableRequest()) as stream:
                updates.append((await stream.receive_all())[0])
    of_node, of_proxy = ({field.name for field, _ in update.ListFields()} for update in updates)
    assert of_node - of_proxy <= {*OF_THE_SENDER, "alarms"}  # alarms are absent until they are known
    assert updates[0].policy == updates[1].policy > 0
