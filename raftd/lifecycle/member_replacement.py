"""Gives a member whose log or whose files are damaged a new place in its cluster.

It may have voted for a candidate, or acknowledged an entry, of which it knows nothing any more. If it went on
under its id, a majority could count on it in vain. So the leader removes that id for ever, and adds a learner
under the same address, in one change. This node becomes that learner with an empty directory, gets all data,
and then votes again. It is what `clientctl member replace` does.
"""

from dataclasses import replace

import trio

from raftd import config
from raftd.options import NodeConfiguration
from raftd.peers.bootstrap import Dial, address_of
from raftd.peers.joining import ask_members
from raftd.shared.log import get_logger
from raftd.shared.pb import peer_pb2
from raftd.store.salvage import member_id_of, schedule_wipe

log = get_logger()

EVENT = "waiting for a new place in the cluster"


def has_others(configuration: NodeConfiguration) -> bool:
    """True if there are members that could let this node begin anew."""
    return len(configuration.members) > 1 and not configuration.force_new_cluster


async def replaced(configuration: NodeConfiguration, dial: Dial, reason: str) -> NodeConfiguration:
    """Wait until the cluster has a new place for this node, and let the next start begin with an empty
    directory. Return the configuration for it. No store may be open. Raises StoreRefused if this member was
    removed."""
    directory = configuration.directory
    member_id = await trio.to_thread.run_sync(member_id_of, directory)
    log.error("data are damaged: asking the cluster for a new place", reason=reason)
    request = peer_pb2.MemberChange(
        action=peer_pb2.MemberChange.REPLACE,
        id=member_id or 0,
        name=configuration.name,
        peer_urls=configuration.peer_urls,
        cluster_token=configuration.initial_cluster_token,
    )
    others = [address_of(url) for name, url in configuration.members.items() if name != configuration.name]
    while (reply := await ask_members(request, others, dial, EVENT)).id == member_id:
        # A leader of an earlier release takes it for a change of the addresses.
        log.warning(
            EVENT, reason=f"run `clientctl member replace {configuration.name}`, or upgrade the leader"
        )
        await trio.sleep(config.JOIN_TIMEOUT_S)
    await trio.to_thread.run_sync(schedule_wipe, directory)
    log.warning("this member begins anew, without its old data", member=f"{reply.id:x}")
    return replace(configuration, initial_cluster_state="existing", restore=None)
