"""A second cluster, of one node, that is restored from the continuous backup of the first."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from clientctl.tools.backup.snapshot_file import AUTH_BUCKETS, SnapshotFile, write_snapshot
from raftd.kv import StateMachine
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.shared.process.daemon import Daemon
from tests.full_stack.addresses import STAGING, endpoint_of, host_of, peer_url_of
from tests.full_stack.cluster import Cluster
from tests.full_stack.system.process import Process

_UNOBSERVED_APPLY = StateMachine.apply


@contextmanager
def staging_node(cluster: Cluster, snapshot: Path, life: int) -> Iterator[str]:
    """Run the node, without users, and yield its endpoint. No check of the first cluster sees it."""
    with SnapshotFile(snapshot) as file:
        buckets = {name: [] if name in AUTH_BUCKETS else list(file.rows(name)) for name in file.buckets()}
    write_snapshot(snapshot, buckets)
    options = NodeConfiguration(
        name=STAGING,
        data_dir=cluster.folder / f"{STAGING}.{life}",
        listen_client_urls=(f"http://{endpoint_of(STAGING)}",),
        listen_peer_urls=(peer_url_of(STAGING),),
        initial_cluster=((STAGING, peer_url_of(STAGING)),),
        restore=snapshot,
    )
    observed, host = StateMachine.apply, host_of(STAGING)

    def apply(*arguments):
        return (_UNOBSERVED_APPLY if cluster.world.running.host == host else observed)(*arguments)

    def ended(result):
        cluster.story.fail("the staging cluster has ended", getattr(result, "error", "by itself"))

    StateMachine.apply = apply
    process = Process(cluster.world, host, life, lambda: raftd.run(options, Daemon({})), ended)
    try:
        yield endpoint_of(STAGING)
    finally:
        process.is_alive = False
        cluster.network.close_all(host, silently=False)
