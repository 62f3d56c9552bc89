"""The rules that add a restore, or its undo, to the plan of a delivery. They do no I/O.

Either can be interrupted anywhere, so each node keeps a `Record` of the stage that it has reached:

| stage    | the node is          | its former data is in | its new data is in   |
|----------|----------------------|-----------------------|----------------------|
| STAGED   | running              | `present_data`        | `Record.incoming`    |
| STOPPING | stopped, or stopping | `present_data`        | `Record.incoming`    |
| EMPTYING | stopped              | either, while moving  | `Record.incoming`    |
| FILLING  | stopped              | `earlier_data`        | either, while moving |
| SWITCHED | ready to start       | `earlier_data`        | `present_data`       |
| DONE     | serving              | `earlier_data`        | `present_data`       |

No node is started until all have switched. An undo goes through the same stages. If the restored cluster may
have served, it restores a snapshot of the `earlier_data`, so that the revision does not go back. Otherwise it
just *puts back* that data.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from clientctl.tools.machines.describe.configuration import peer_url
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.plan.steps import Plan, Step
from clientctl.tools.machines.raftd_python.contents import NOT_BOOTSTRAPPED, UNKNOWN, DataContents
from clientctl.tools.machines.restore.observation import Snapshot
from clientctl.tools.machines.system_python.restorer import (
    DONE,
    EMPTYING,
    FILLING,
    STAGED,
    SWITCHED,
    Record,
    Volume,
    earlier_data,
    present_data,
    staged_data,
)
from raftd.shared.settings.units import format_size
from raftd.shared.tls.identity import Role

UNDO: Final = "--undo"
_OF_EARLIER_DATA: Final = "earlier-data"
"""The `Record.digest` of an undo that restores a snapshot."""


class Keep:
    """The node keeps its present data."""


class Empty:
    """The node sets its present data aside, and starts without any."""


@dataclass(frozen=True, slots=True)
class ReplaceWith:
    """The node sets its present data aside, and takes the content of this directory."""

    path: str


def choose_nodes(observation: Observation, delivery: Plan) -> list[str]:
    """Return the nodes that take part. Raises InvalidSetup if the old cluster could outlive the restore."""
    described_nodes = observation.description.of(Role.NODE)
    if by_hand := [node.name for node in described_nodes if not node.ssh]:
        raise InvalidSetup(f'{by_hand[0]} has no SSH address; follow "Restore by hand" in the restore guide')
    reached_nodes = [
        node for node in observation.in_service if node.name in observation.volumes.keys() - delivery.excluded
    ]
    urls = {peer_url(node).lower() for node in reached_nodes}
    for member in observation.cluster.members:
        if observation.cluster.is_running(member.id) and urls.isdisjoint(map(str.lower, member.peer_urls)):
            raise InvalidSetup(
                f"{member.name} is still running, and cannot be stopped from here; shut it down"
            )
    nodes = [node.name for node in described_nodes if node in reached_nodes]
    if len(nodes) <= len(described_nodes) // 2:
        missing = ", ".join(node.name for node in described_nodes if node not in reached_nodes)
        raise InvalidSetup(
            f"{missing} cannot be stopped, and may still be serving; fix that, or replace those machines"
        )
    if cut_off := sorted(observation.inspection.cut_off.intersection(nodes)):
        raise InvalidSetup(f"{', '.join(cut_off)} cannot reach the other nodes; fix that")
    return nodes


def choose_record(
    observation: Observation, nodes: list[str], command: str, digest: str, now_s: int
) -> Record:
    """Return the unfinished restore that this command resumes, or else a new one. Raises InvalidSetup."""
    last, unfinished = observation.last_restore, observation.unfinished_restore
    new_id = max(
        [
            now_s,
            *(record["id"] + 1 for volume in observation.volumes.values() for record in volume["records"]),
        ]
    )
    is_half_undone = unfinished is not None and unfinished["command"] == UNDO
    if unfinished and is_half_undone:
        if command == UNDO and puts_back(unfinished):
            return {**unfinished, "nodes": nodes}
        if command == UNDO:
            digest = _OF_EARLIER_DATA
        elif puts_back(unfinished) or (
            earlier_copies(observation, {**unfinished, "id": new_id, "nodes": nodes})
            and not _nodes_missing_from_running(observation, unfinished, nodes)
        ):
            raise InvalidSetup(
                f"a restore is half undone; first finish that with {observation.mention('restore', UNDO)}"
            )
    if unfinished and (unfinished["digest"] or unfinished["command"]) == (digest or command):
        if all(
            name in nodes and _can_resume(observation, name, unfinished["id"]) for name in unfinished["nodes"]
        ):
            return unfinished
        if missing := _nodes_missing_from_running(observation, unfinished, nodes):
            raise InvalidSetup(
                f"the restored cluster is already running, but without {', '.join(missing)}; bring those "
                f"nodes back, or run {observation.mention('snapshot save', 'FILE')} and "
                f"{observation.mention('restore', 'FILE')}"
            )
    returns_to = unfinished["returns_to"] if unfinished else new_id
    title = ""
    if unfinished and is_half_undone:
        title = unfinished["title"]
    elif command == UNDO:
        if last is None or last["command"] == UNDO:
            raise InvalidSetup(
                "the last restore has already been undone" if last else "there is no restore to undo"
            )
        returns_to, title = _undo_target(observation, last)
        if not unfinished or _may_have_served(observation, last["id"], last["nodes"]):
            digest = _OF_EARLIER_DATA
    new_record = Record(
        id=new_id,
        command=command,
        digest=digest,
        title=title,
        nodes=nodes,
        returns_to=returns_to,
        stage=STAGED,
        incoming="",
    )
    if digest == _OF_EARLIER_DATA and not earlier_copies(observation, new_record):
        raise InvalidSetup(
            "no node has data from before the last restore; choose another restore point instead"
        )
    return new_record


def _undo_target(observation: Observation, last: Record) -> tuple[int, str]:
    """Return `Record.returns_to` and the title for undoing a restore. The undo also covers the unfinished
    restores directly before that one, but stops at a restore whose cluster may have taken writes."""
    records = (record for volume in observation.volumes.values() for record in volume["records"])
    superseded = {
        record["id"]: record
        for record in records
        if last["returns_to"] <= record["id"] < last["id"] and record["stage"] > STAGED
    }
    first = last
    for restore_id in sorted(superseded, reverse=True):
        if _may_have_served(observation, restore_id, last["nodes"]):
            break
        first = superseded[restore_id]
    return first["id"], f"the data from before the restore of {first['title']}"


def _may_have_served(observation: Observation, restore_id: int, witnesses: list[str]) -> bool:
    """False if the nodes in `witnesses` prove that no cluster was ever bootstrapped with the data of the
    restore `restore_id`."""
    names = [
        name for name in observation.volumes.keys() & witnesses if _record_on(observation, name, restore_id)
    ]
    switched = [name for name in names if _has_switched(observation, name, restore_id)]
    ids = {
        _cluster_id_in(observation, _restored_directories(observation, name, restore_id)) for name in switched
    }
    if ids - {UNKNOWN, NOT_BOOTSTRAPPED}:
        return True
    return UNKNOWN in ids and switched == names  # no node is started until all have switched


def _restored_directories(observation: Observation, name: str, restore_id: int) -> list[str]:
    """Return the directories that now hold the data which a restore has given to a node."""
    later = (record for record in observation.volumes[name]["records"] if record["id"] > restore_id)
    move = next((record for record in later if record["stage"] >= EMPTYING), None)
    if move is None:
        return [present_data(name)]
    set_aside = earlier_data(name, move["id"])
    return [set_aside, present_data(name)] if move["stage"] == EMPTYING else [set_aside]


def _cluster_id_in(observation: Observation, paths: list[str]) -> int | None:
    """Return the first `DataContents.cluster_id` of these directories that is not `UNKNOWN`."""
    ids = (observation.data[path]["cluster_id"] for path in paths if path in observation.data)
    return next((cluster_id for cluster_id in ids if cluster_id is not UNKNOWN), UNKNOWN)


def _nodes_missing_from_running(observation: Observation, unfinished: Record, nodes: list[str]) -> list[str]:
    """If the cluster of an unfinished restore is already running, return the nodes that it lacks. Such a
    restore cannot be resumed, and starting it over would drop the writes that the cluster has taken."""
    ready = [name for name in nodes if _can_resume(observation, name, unfinished["id"])]
    # A node that the restore has left out may run too, with other data.
    running = {
        member.name
        for member_id, report in observation.cluster.nodes.items()
        for member in report.table.members
        if member.id == member_id
    }
    if running.isdisjoint(ready) or not all(
        _has_switched(observation, name, unfinished["id"]) for name in ready
    ):
        return []
    return [name for name in unfinished["nodes"] if name not in ready]


def _change_of(observation: Observation, record: Record, name: str) -> Keep | Empty | ReplaceWith:
    """Decide what a restore, or an undo, does with the data of a node."""
    if not puts_back(record):
        return ReplaceWith(staged_data(name, record["id"]))
    if node_record := _record_on(observation, name, record["id"]):
        if not node_record["incoming"]:
            return Keep()
        if node_record["incoming"] == staged_data(name, record["id"]):
            return Empty()
        return ReplaceWith(node_record["incoming"])
    undone_records = [
        entry for volume in observation.volumes.values() for entry in _records_undone_by(record, volume)
    ]
    # The only nodes that have recorded the end of a restore may be dead, so also check whether the restored
    # cluster may have served.
    has_ended = any(
        entry["stage"] == DONE or _may_have_served(observation, entry["id"], entry["nodes"])
        for entry in undone_records
    )
    # If the restore has ended without a node that was interrupted while moving its data aside, that node may
    # have received other data since. Its earlier data is then incomplete.
    restores = (
        entry for entry in _records_undone_by(record, observation.volumes[name]) if entry["command"] != UNDO
    )
    is_torn = has_ended and any(entry["stage"] == EMPTYING for entry in restores)
    if (restore_id := _first_move_id(observation.volumes[name], record)) and not is_torn:
        return ReplaceWith(earlier_data(name, restore_id))
    if not has_ended or _has_stayed_out(observation, record, name):
        return Keep()
    return Empty()  # the node may have joined the restored cluster since


def incoming_of(observation: Observation, record: Record, name: str) -> str:
    """Return a node's `Record.incoming`, which is the stored form of `_change_of`."""
    match _change_of(observation, record, name):
        case Keep():
            return ""
        case Empty():
            return staged_data(name, record["id"])  # an undo stages nothing there
        case ReplaceWith(path):
            return path


def resulting_data(observation: Observation, record: Record) -> list[DataContents]:
    """Return the known copies of the data that finishing or undoing a restore leaves the nodes with."""
    paths = (path for name in record["nodes"] for path in _source_directories(observation, record, name))
    return [observation.data[path] for path in paths if path in observation.data]


def is_in_place(observation: Observation, record: Record) -> bool:
    """True if no node's data is still to be replaced."""
    return all(_has_switched(observation, name, record["id"]) for name in record["nodes"])


def check_space(volumes: Mapping[str, Volume], record: Record, snapshot: Snapshot) -> None:
    """Raise InvalidSetup unless each node has space for the snapshot, the new data and the old."""
    data_bytes = snapshot.restore_bytes
    shortages = []
    for name in record["nodes"]:
        # Adopting a snapshot makes a copy of it.
        needed_bytes = (
            snapshot.size_bytes + max(data_bytes, snapshot.size_bytes) + volumes[name]["spare_bytes"]
        )
        for place, missing_bytes in (
            ("/var/lib/raftd", needed_bytes - volumes[name]["free_bytes"]),
            (f"/var/lib/raftd/{name}", data_bytes - volumes[name]["capacity_bytes"]),
        ):
            if missing_bytes > 0:
                shortages.append(f"{name} needs {format_size(missing_bytes)} more in {place}")
                break
    if shortages:
        kept_paths = [
            earlier_data(name, restore_id) for name in record["nodes"] for restore_id in volumes[name]["kept"]
        ]
        files = f"files, such as the replaced data in {kept_paths[0]}" if kept_paths else "files"
        raise InvalidSetup(f"{', and '.join(shortages)}; delete {files}, or enlarge the volume")


def plan_restore(observation: Observation, delivery: Plan, record: Record, snapshot: Snapshot | None) -> Plan:
    """Add the steps of a restore to a delivery's plan. `snapshot` is None if none is needed, or if the
    backup's machine must first get raftd."""
    left_out = [
        node.name for node in observation.description.of(Role.NODE) if node.name not in record["nodes"]
    ]
    steps = [step for step in delivery.steps if not (step.name in left_out and step.phase is Phase.START)]
    steps += _restore_steps(observation, delivery, record, snapshot)
    if left_out:
        steps = [step for step in steps if step.phase is not Phase.CHANGE_MEMBERS]
    remedy = "skipped; once it is back or has been replaced, stop any node there, and run "
    problems = [
        *delivery.problems,
        *((name, remedy + observation.mention("deliver", "--replace", name)) for name in left_out),
    ]
    warnings = [*delivery.warnings, *(snapshot.warnings if snapshot else ())]
    unfinished = observation.unfinished_restore
    if unfinished and needs_snapshot(record) and (record["command"] != UNDO or unfinished["command"] == UNDO):
        warnings.append(f"this starts over, replacing the unfinished restore of {unfinished['title']}")
    if puts_back(record):
        by_cluster, unknown = _nodes_by_earlier_cluster(observation, record)
        nodes_with_data = sorted([*unknown, *max(by_cluster.values(), key=len, default=[])])
        if len(nodes_with_data) <= len(observation.description.of(Role.NODE)) // 2:
            where = f"only on {', '.join(nodes_with_data)}" if nodes_with_data else "on none of these nodes"
            warnings.append(f"the earlier data is {where}, so there will be no quorum")
    steps.sort(key=lambda step: step.phase.value)
    return replace(delivery, steps=steps, problems=problems, warnings=warnings)


def needs_snapshot(record: Record) -> bool:
    return not puts_back(record) and record["stage"] == STAGED


def puts_back(record: Record) -> bool:
    """True for an undo that returns the earlier files to their place."""
    return record["command"] == UNDO and not record["digest"]


def earlier_copies(observation: Observation, undo: Record) -> dict[str, list[str]]:
    """Return the directories with the data that an undo makes its snapshot from, by node."""
    as_files: Record = {**undo, "digest": ""}
    by_cluster, unknown = _nodes_by_earlier_cluster(observation, as_files)
    paths = {name: _source_directories(observation, as_files, name) for name in undo["nodes"]}

    def rank(cluster_id: int) -> tuple[bool, bool, int]:
        """A sort key that puts the current cluster highest. A node that a recovery has left out has the data
        of an older cluster, at a lower revision."""
        names = by_cluster[cluster_id]
        revision = max(
            observation.data[path]["revision"]
            for name in names
            for path in paths[name]
            if path in observation.data
        )
        has_majority = 2 * len(names) > len(observation.description.of(Role.NODE))
        return cluster_id != NOT_BOOTSTRAPPED, has_majority, revision

    names = by_cluster[max(by_cluster, key=rank)] if by_cluster else unknown
    return {name: paths[name] for name in names}


def reached_revision(observation: Observation) -> int:
    """Return the highest revision that a server reports, or that any data on the nodes has."""
    reported = (report.table.revision for _, report in observation.cluster.servers())
    return max([0, *reported, *(copy["revision"] for copy in observation.data.values())])


def _restore_steps(
    observation: Observation, delivery: Plan, record: Record, snapshot: Snapshot | None
) -> Iterator[Step]:
    yield Step(Phase.STOP_NODES, CLUSTER, _loss_text(observation, record, snapshot), is_final=True)
    for name in sorted(observation.volumes.keys() - delivery.excluded):
        if _has_switched(observation, name, record["id"]):
            continue
        yield Step(Phase.STOP_NODES, name, f"stop raftd@{name}")
        if name not in record["nodes"]:
            continue
        if needs_snapshot(record):
            size = f" ({format_size(snapshot.size_bytes)})" if snapshot else ""
            yield Step(
                Phase.STAGE_DATA,
                name,
                f"receive the snapshot{size}, and restore it into a new data directory",
            )
        text = f"replace its data, and keep the current data in {earlier_data(name, record['id'])}"
        is_kept = isinstance(_change_of(observation, record, name), Keep)
        yield Step(Phase.SWITCH_DATA, name, "keep its data" if is_kept else text)
    if puts_back(record):
        for name in record["nodes"]:
            yield Step(Phase.CHANGE_MEMBERS, name, "join the cluster, if it was not a member at that time")
    else:
        yield Step(Phase.AWAIT_CLUSTER, CLUSTER, "check that the restored nodes are serving")


def _loss_text(observation: Observation, record: Record, snapshot: Snapshot | None) -> str:
    if record["command"] == UNDO and is_in_place(observation, record):
        return f"finish returning to {record['title']}"
    if record["command"] == UNDO:
        return f"return to {record['title']}; every write since that restore will be lost"
    if not needs_snapshot(record):
        loss = "" if is_in_place(observation, record) else "; every later write will be lost"
        return f"finish the restore of {record['title']}{loss}"
    title = snapshot.title if snapshot else "that restore point, which can be read once raftd is installed"
    present_revision = max((report.table.revision for _, report in observation.cluster.servers()), default=0)
    extent = f" (the cluster has reached revision {present_revision})" if present_revision else ""
    return f"go back to {title}; every later write will be lost, including changes to users and roles{extent}"


def _record_on(observation: Observation, name: str, restore_id: int) -> Record | None:
    return next(
        (record for record in observation.volumes[name]["records"] if record["id"] == restore_id), None
    )


def _has_switched(observation: Observation, name: str, restore_id: int) -> bool:
    node_record = _record_on(observation, name, restore_id)
    return node_record is not None and node_record["stage"] >= SWITCHED


def _can_resume(observation: Observation, name: str, restore_id: int) -> bool:
    node_record = _record_on(observation, name, restore_id)
    return node_record is not None and (
        node_record["stage"] < SWITCHED or observation.claims[name]["has_data"]
    )


def _records_undone_by(undo: Record, volume: Volume) -> list[Record]:
    return [record for record in volume["records"] if undo["returns_to"] <= record["id"] < undo["id"]]


def _first_move_id(volume: Volume, undo: Record) -> int:
    """Return the id under which a node has set its original data aside; 0 if it has not."""
    return next(
        (record["id"] for record in _records_undone_by(undo, volume) if record["stage"] >= EMPTYING), 0
    )


def _has_stayed_out(observation: Observation, undo: Record, name: str) -> bool:
    """True if the restore has left a node's data alone, and the node has not joined the restored cluster."""
    if _first_move_id(observation.volumes[name], undo) or not observation.claims[name]["has_data"]:
        return False
    restored_ids = {
        _cluster_id_in(observation, _restored_directories(observation, other, record["id"]))
        for other, volume in observation.volumes.items()
        for record in _records_undone_by(undo, volume)
        if record["stage"] >= SWITCHED and not puts_back(record)
    } - {UNKNOWN, NOT_BOOTSTRAPPED}
    earlier_paths = (
        earlier_data(other, _first_move_id(volume, undo)) for other, volume in observation.volumes.items()
    )
    earlier_ids = {_cluster_id_in(observation, [path]) for path in earlier_paths} - {UNKNOWN}
    present_id = _cluster_id_in(observation, [present_data(name)])
    if restored_ids and present_id not in (UNKNOWN, NOT_BOOTSTRAPPED):
        # A node that joined the restored cluster and was then started with --force-new-cluster has another
        # cluster id too. Its higher revision tells it apart.
        restored_revision = max(
            copy["revision"] for copy in observation.data.values() if copy["cluster_id"] in restored_ids
        )
        return (
            present_id not in restored_ids
            and observation.data[present_data(name)]["revision"] < restored_revision
        )
    if earlier_ids and present_id not in (UNKNOWN, NOT_BOOTSTRAPPED):
        return present_id in earlier_ids
    leader = observation.cluster.leader
    return leader is not None and all(
        name not in (member.name, member.expected_name) for member in leader.table.members
    )


def _nodes_by_earlier_cluster(
    observation: Observation, undo: Record
) -> tuple[dict[int, list[str]], list[str]]:
    """Return the nodes that have earlier data, by its cluster id, and those whose data cannot be read."""
    by_cluster: defaultdict[int, list[str]] = defaultdict(list)
    unknown = []
    for name in undo["nodes"]:
        paths_with_data = [earlier_data(name, restore_id) for restore_id in observation.volumes[name]["kept"]]
        if observation.claims[name]["has_data"]:
            paths_with_data.append(present_data(name))
        paths = [path for path in _source_directories(observation, undo, name) if path in paths_with_data]
        copies = [observation.data[path] for path in paths if path in observation.data]
        cluster_id = _cluster_id_in(observation, paths)
        if paths and not copies:
            unknown.append(name)
        elif cluster_id is not UNKNOWN and any(copy["has_tables"] for copy in copies):
            by_cluster[cluster_id].append(name)
    return by_cluster, unknown


def _source_directories(observation: Observation, record: Record, name: str) -> list[str]:
    """Return the directories with the data that a node will have. After an interrupted move, the data is
    spread over two directories."""
    change = _change_of(observation, record, name)
    node_record = _record_on(observation, name, record["id"])
    if isinstance(change, Keep) or _has_switched(observation, name, record["id"]):
        return [present_data(name)]
    if isinstance(change, Empty):
        return []
    is_moving_out = any(
        other["stage"] == EMPTYING and change.path == earlier_data(name, other["id"])
        for other in observation.volumes[name]["records"]
    )
    is_moving_in = node_record is not None and node_record["stage"] == FILLING
    return [change.path, present_data(name)] if is_moving_out or is_moving_in else [change.path]
