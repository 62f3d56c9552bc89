"""Further clusters, of one node each: a copy that is restored from the continuous backup, and an unrelated
one."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from clientctl.tools.backup.snapshot_file import AUTH_BUCKETS, SnapshotFile, write_snapshot
from raftd.kv import StateMachine
from raftd.lifecycle import startup as raftd
from raftd.options import NodeConfiguration
from raftd.serving.process.daemon import Daemon
from raftd.shared.transport.call import Call
from tests.full_stack.addresses import STAGING, UNRELATED, endpoint_of, host_of, name_of, peer_url_of
from tests.full_stack.cluster import Cluster
from tests.full_stack.system.process import Process

_UNOBSERVED_APPLY = StateMachine.apply_batch


@contextmanager
def staging_node(cluster: Cluster, snapshot: Path, life: int) -> Iterator[str]:
    """Run the node, without users, and yield its endpoint. No check of the first cluster sees it."""
    with SnapshotFile(snapshot) as file:
        buckets = {name: [] if name in AUTH_BUCKETS else list(file.rows(name)) for name in file.buckets()}
    write_snapshot(snapshot, buckets)
    process = _start_alone(cluster, STAGING, life, restore=snapshot)
    try:
        yield endpoint_of(STAGING)
    finally:
        process.is_alive = False
        cluster.network.close_all(process.host, silently=False)


def start_unrelated_cluster(cluster: Cluster) -> None:
    """Start the cluster at the address that the nodes advertise. Callers may ask it who it is, without
    credentials. Any other call fails the story."""
    execute, story = Call.execute, cluster.story

    def observe(call: Call) -> None:
        if name_of(cluster.world.running.host) == UNRELATED:
            story.count("questions to the unrelated cluster")
            if call.method.path != "/raftd.table.LeaderTable/Watch" or "token" in call.metadata:
                story.fail("a call reaches another cluster", f"{call.method.path} from {call.peer}")
        execute(call)

    Call.execute = observe
    story.expected_errors += ("endpoint refused",)
    _start_alone(cluster, UNRELATED, 1)


def _start_alone(cluster: Cluster, name: str, life: int, **more: object) -> Process:
    options = NodeConfiguration(
        name=name,
        data_dir=cluster.folder / f"{name}.{life}",
        listen_client_urls=(f"http://{endpoint_of(name)}",),
        listen_peer_urls=(peer_url_of(name),),
        initial_cluster=((name, peer_url_of(name)),),
        **more,
    )
    observed, host = StateMachine.apply_batch, host_of(name)

    def apply(*arguments):
        return (_UNOBSERVED_APPLY if cluster.world.running.host == host else observed)(*arguments)

    def ended(result):
        cluster.story.fail(f"the {name} cluster has ended", getattr(result, "error", "by itself"))

    StateMachine.apply_batch = apply
    return Process(cluster.world, host, life, lambda: raftd.run(options, Daemon({})), ended)
