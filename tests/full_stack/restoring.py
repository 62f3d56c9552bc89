"""The epilogue of a history with a backup: all nodes lose their data, and are restored from it.

Proxies and clients keep running. The keys must be those of one revision of the history, every client must be
served again, and every watch must end.
"""

import math
from functools import partial

from clientctl.errors import KeyValueError
from raftd.shared.pb import rpc_pb2 as rpc
from tests.full_stack.maintenance import Backup
from tests.full_stack.stage import Stage
from tests.histories.revisions import Revisions

BUMP_REVISION = 1_000_000


def restore(stage: Stage, backup: Backup) -> None:
    """Raises Failed, or notes a problem."""
    cluster, story = stage.cluster, stage.story
    revisions = Revisions(stage.replicas.events())
    story.tell("all nodes lose their data, and are restored")
    story.count("restores")
    story.expected_errors += ("endpoint refused",)  # until a proxy has found that its cluster is gone
    for name in cluster.nodes:
        cluster.servers[name].lose_data()
    stage.replicas.forget()
    # Without a quorum, a node saves the state that it has.
    is_stale = backup.ended > cluster.history.has_quorum_until
    cluster.history.facts.roll_back(-math.inf if is_stale else backup.begun, backup.ended, story.now)
    cluster.restore_options = {"restore": backup.path, "bump_revision": BUMP_REVISION, "mark_compacted": True}
    for name in cluster.first_nodes:
        cluster.servers[name].start()
    stage.expect("a restored cluster does not form", lambda: stage.replicas.first_revision)
    stage.operator.begin(partial(_compare_keys, stage, revisions))
    for client in stage.clients.values():
        client.begin(client.insist_on_permitted_key)
    stage.finish_steps("a restored cluster does not serve")
    watches = cluster.history.watches
    stage.expect("a watch is silent after a restore", lambda: not any(it.caught_up for it in watches))


async def _compare_keys(stage: Stage, revisions: Revisions) -> None:
    revision = stage.replicas.first_revision
    request = rpc.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
    while isinstance(found := await stage.operator.ask(request), KeyValueError):
        continue
    if {pair.key: pair for pair in found.kvs} != revisions.keys.get(revision - BUMP_REVISION):
        stage.story.fail("a backup has wrong keys", f"revision {revision - BUMP_REVISION}: {found}")
