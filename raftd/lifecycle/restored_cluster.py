"""Makes sure that a node starts from the data that `snapshot restore` has prepared, and with the members that
the restore was given. Otherwise the node refuses to start.

etcd's recovery guide passes the members only to the restore command, and kubeadm's manifests list only some
of them. If the node's flags decided, each node would bootstrap a cluster of its own from the same data. Once
the cluster exists, the flags apply again, because they are all that a node has after the loss of its volume.
"""

import os
from dataclasses import replace
from pathlib import Path

from raftd.backup.restore import restored_from
from raftd.lifecycle.bootstrap_permission import is_former_member
from raftd.options import NodeConfiguration
from raftd.options.rules import may_lead_to
from raftd.peers.bootstrap import Dial, clusters_at
from raftd.shared.existence import file_exists
from raftd.shared.log import get_logger
from raftd.shared.settings.configuration import member_urls
from raftd.store import Store, StoreRefused
from raftd.store.files.directory import LOG_FILE, RESTORED_MEMBERS_FILE, refused_on_error
from raftd.store.files.etcd_directory import ETCD_DATABASE, ETCD_DIRECTORY, is_fresh_restore

log = get_logger()


def refuse_overlooked_restore(configuration: NodeConfiguration) -> None:
    """Raise StoreRefused if no data directory is configured, and there is restored data in the restore tools'
    default directory, where this node would not look. A new node is also refused if that directory cannot be
    read, or if the node would start empty beside etcd's data. Blocks."""
    if configuration.data_dir is not None and not configuration.is_default("data-dir"):
        return
    for directory in (Path(f"{configuration.name}.{suffix}").absolute() for suffix in ("etcd", "raftd")):
        if os.path.realpath(directory) == os.path.realpath(configuration.directory):
            continue
        try:
            is_restore = file_exists(directory / RESTORED_MEMBERS_FILE)
            is_restore = is_restore or is_fresh_restore(directory / ETCD_DIRECTORY)
            has_etcd_data = file_exists(directory / ETCD_DIRECTORY / ETCD_DATABASE)
        except OSError as error:
            doubt = (
                f"{directory} may contain a restored snapshot, but cannot be read ({error.strerror}): use "
                f"--data-dir {directory} to start from it, or else --data-dir {configuration.directory}"
            )
            if _is_new(configuration):
                raise StoreRefused(doubt) from None
            log.warning(doubt)
            continue
        if is_restore:
            raise StoreRefused(
                f"{directory} contains a restored snapshot, but the data directory is "
                f"{configuration.directory}: use --data-dir {directory} to start from it, or remove it"
            )
        # A node that joins a running cluster gets its data from the others.
        would_bootstrap = configuration.initial_cluster_state != "existing" and configuration.restore is None
        if has_etcd_data and would_bootstrap and _is_new(configuration):
            raise StoreRefused(
                f"{directory} contains etcd data: import it with --restore and a file from `etcdctl "
                f"snapshot save`, or use --data-dir {configuration.directory} to start empty"
            )


def _is_new(configuration: NodeConfiguration) -> bool:
    with refused_on_error(configuration.directory):
        return not file_exists(configuration.directory / LOG_FILE)


def awaits_bootstrap(store: Store) -> bool:
    """True if `snapshot restore` has filled the directory, and it has no cluster yet. Blocks."""
    # The marker file survives the deletion of a former member's data, and --restore may have filled the
    # tables again.
    is_marked = file_exists(store.files / RESTORED_MEMBERS_FILE) and not is_former_member(store)
    return store.identity.cluster_id is None and is_marked and bool(restored_from(store))


def for_bootstrap(configuration: NodeConfiguration, store: Store) -> NodeConfiguration:
    """Return the configuration with which the node enters its cluster. If a restored cluster has yet to be
    bootstrapped, the configuration has the members that the restore was given. Raises StoreRefused.
    Blocks."""
    if not awaits_bootstrap(store):
        return configuration
    # Replacing the member of a running cluster would discard the restore.
    configuration = replace(configuration, auto_replace_after_s=0.0)
    members = _read_members(store.files)
    return _with_members(configuration, members, store.directory) if members else configuration


async def check_initial_members(given: NodeConfiguration, initial: NodeConfiguration, dial: Dial) -> None:
    """Raise StoreRefused if a cluster runs at members that the flags list and the restore has left out."""
    if initial.members == given.members:
        return
    left_out = {name: url for name, url in given.members.items() if name not in initial.members}
    cluster_ids = await clusters_at(left_out, given.name, dial)
    if running := sorted(name for name, cluster_id in cluster_ids.items() if cluster_id):
        raise StoreRefused(
            f"data directory {given.directory} was restored without {', '.join(running)}, where a cluster "
            "is still running: stop it, or remove those members from --initial-cluster"
        )
    log.warning(
        "bootstrapping the cluster with the members specified in the restore", members=dict(initial.members)
    )


def with_restored_address(configuration: NodeConfiguration, directory: Path) -> NodeConfiguration:
    """If the flags advertise no peer URL, keep the URL with which the member was bootstrapped, unless the
    node has moved. Its listen URL, such as 0.0.0.0, may be of no use to the other members. Blocks."""
    if configuration.initial_cluster or configuration.initial_advertise_peer_urls:
        return configuration
    members = _read_members(directory)
    own = tuple(
        url
        for name, url in members
        if name == configuration.name
        and any(may_lead_to(url, other) for other in configuration.listen_peer_urls)
    )
    return (
        replace(configuration, initial_advertise_peer_urls=own) if len(dict(members)) > 1 else configuration
    )


def _with_members(
    configuration: NodeConfiguration, members: tuple[tuple[str, str], ...], directory: Path
) -> NodeConfiguration:
    # `members` has one pair for each URL, so a member may appear in it several times.
    if len(dict(members)) == 1:  # nobody dials a lone member, so its flags may name it differently
        own = tuple((configuration.name, url) for url in configuration.peer_urls)
        return replace(
            configuration, initial_cluster=own, initial_advertise_peer_urls=configuration.peer_urls
        )
    own_urls = tuple(url for name, url in members if name == configuration.name)
    restored = replace(configuration, initial_cluster=members, initial_advertise_peer_urls=own_urls)
    if problem := next(restored.problems(), ""):
        listed = ",".join(map("=".join, members))
        raise StoreRefused(
            f"data directory {directory} was restored with --initial-cluster {listed}: {problem}"
        )
    return restored


def _read_members(directory: Path) -> tuple[tuple[str, str], ...]:
    path = directory / RESTORED_MEMBERS_FILE
    try:
        with refused_on_error(directory):
            listed = path.read_text("utf-8-sig").strip() if file_exists(path) else ""
        return member_urls(listed) if listed else ()
    except ValueError:
        raise StoreRefused(
            f"{RESTORED_MEMBERS_FILE} in the data directory lists no members: restore again"
        ) from None
