"""Applies a restore, as further phases of a delivery.

No node stops until all have their new data ready, none gets that data until all have stopped, and none starts
until all have it. So the old cluster and the restored one never run side by side.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from clientctl.tools.machines.delivery import Delivery, Phases
from clientctl.tools.machines.describe.configuration import peer_url
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import ENABLE_AUTH, Options, Phase
from clientctl.tools.machines.plan.steps import Plan
from clientctl.tools.machines.raftd_python import contents
from clientctl.tools.machines.restore import adoption, observation, planning
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import removal, restorer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.reconciliation import until_healthy
from clientctl.tools.members.steps import Blocked
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.settings.units import format_size
from raftd.shared.tls.identity import Role

PROGRESS_INTERVAL_S: Final = 5.0


class Source(NamedTuple):
    """What to restore."""

    command: str
    """The arguments that have chosen the source, as they were typed. Repeating a command with a relative time
    such as '15m ago' must resume the same restore."""
    file: Path | None = None
    flags: Sequence[str] = ()
    """For `backup restore`."""


class Restore(Delivery):
    """A delivery with the phases of a restore. After `apply`, `is_done` is true if the nodes have their data,
    even if another step has failed."""

    def __init__(
        self,
        folders: MachineFolders,
        logins: Logins,
        wait_s: float,
        progress: Callable[[str], None],
        options: Options,
        source: Source,
    ) -> None:
        self.is_done = False
        self._has_stopped_nodes = self._is_finishing = False
        self._adoption: adoption.Adoption | None = None
        self._source = source
        self._snapshot = observation.of_file(source.file) if source.file else None
        super().__init__(folders, logins, wait_s, progress, options._replace(restores=True))

    def apply(self) -> None:
        super().apply()
        # Mark the restore as finished last of all. After that, the same command starts a new restore, which
        # would drop the writes made in between.
        self._is_finishing = self.is_done
        if self.is_done:
            for node in self._participating_nodes():
                with self.outcomes.catching(node.name):
                    self._call(restorer.finish, node, number=self._record["id"])

    def interruption(self) -> str:
        """Say where an interrupted `apply` has left the cluster."""
        if self._is_finishing:
            return (
                f"the data is in place; run {self._observation.mention('deliver')}, which shows whether "
                "anything is left to do"
            )
        if self._has_stopped_nodes or self._observation.unfinished_restore:
            return self._unfinished_text
        return (
            "no node was stopped, and the cluster still has its data; run the same command again to restore"
        )

    @property
    def _unfinished_text(self) -> str:
        if self._source.command == planning.UNDO:
            return "the undo is unfinished; run the same command again"
        undo = self._observation.mention("restore", planning.UNDO)
        return f"the restore is unfinished; run the same command again, or {undo}"

    def _fall_back_if_failed(self, phase: Phase) -> None:
        """Do nothing. A restore never falls back: the former settings belong to the former cluster, and
        repeating a restore would drop writes."""

    def _make_plan(self) -> Plan:
        if (delivery := super()._make_plan()).refusal:
            return delivery
        seen = self._observation = self._observe_contents()
        try:
            nodes = planning.choose_nodes(seen, delivery)
            digest = self._snapshot.digest if self._snapshot else ""
            self._record = planning.choose_record(seen, nodes, self._source.command, digest, int(time.time()))
            awaiting_software = delivery.names_in(Phase.INSTALL_SOFTWARE)
            if not planning.needs_snapshot(self._record):
                copies = planning.resulting_data(seen, self._record)
                is_in_use = seen.cluster.leader is not None and planning.is_in_place(seen, self._record)
                self._adoption = adoption.of_data(seen, self._options, copies, is_in_use=is_in_use)
                if self._adoption.has_auth and ENABLE_AUTH not in delivery.steps:
                    delivery = replace(delivery, steps=[*delivery.steps, ENABLE_AUTH])
            elif self._source.command == planning.UNDO:
                self._snapshot = self._snapshot or self._read_earlier_data()
                self._prepare_snapshot()
            elif self._snapshot or not any(
                reader.name in awaiting_software for reader in observation.readers_of_backup(seen)
            ):
                self._prepare_snapshot()
        except InvalidSetup as error:
            return Plan(problems=delivery.problems, refusal=f"nothing was changed: {error}")
        delivery = replace(delivery, notes=self._adoption.notes if self._adoption else ())
        return planning.plan_restore(seen, delivery, self._record, self._snapshot)

    def _observe_contents(self) -> Observation:
        """Return the observation with what only a restore needs to know."""
        seen = self._observation
        data = {}
        for node_data in self._logins.each(
            lambda node: observation.of_node(self._logins.to(node), node.name, seen.volumes[node.name]),
            [node for node in seen.in_service if node.name in seen.volumes],
        ):
            data.update(node_data)
        return adoption.with_evidence_of_auth(replace(seen, data=data))

    def _phases(self) -> Phases:
        return super()._phases() | {
            Phase.STAGE_DATA: self._stage,
            Phase.STOP_NODES: self._stop,
            Phase.SWITCH_DATA: self._switch,
            Phase.AWAIT_CLUSTER: lambda _: self._await_cluster(),
        }

    def _prepare_snapshot(self) -> tuple[observation.Snapshot, adoption.Adoption]:
        """Return the snapshot, which is made at the first call. Raises InvalidSetup."""
        snapshot = self._snapshot = self._snapshot or self._read_backup()
        planning.check_space(self._observation.volumes, self._record, snapshot)
        self._record["title"] = snapshot.title
        self._adoption = adoption.of_snapshot(self._observation, self._options, snapshot)
        return snapshot, self._adoption

    def _read_earlier_data(self) -> observation.Snapshot:
        """Return a snapshot of the data from before the restore. Of the nodes' copies, take the one with the
        newest log, as an election would. Raises InvalidSetup."""
        seen = self._observation
        copies = planning.earlier_copies(self._observation, self._record)
        nodes = [node for node in self._participating_nodes() if node.name in copies]
        snapshots_by_node: dict[str, tuple[list[int], observation.Snapshot]] = {}  # with the log position
        failures: list[str] = []

        def read(node: Machine) -> None:
            name, title = node.name, self._record["title"]
            try:
                snapshots_by_node[name] = observation.of_earlier_data(
                    self._logins.to(node), name, copies[name], title, self._progress_of(node)
                )
            except Refused as refused:
                failures.append(f"on {name}, {refused}")

        self._logins.each(read, nodes)
        if not snapshots_by_node:
            raise InvalidSetup("; ".join(sorted(failures)))
        newest_name = max(sorted(snapshots_by_node), key=lambda name: snapshots_by_node[name][0])
        volumes = dict(seen.volumes)
        for node in nodes:
            with suppress(Refused):  # the next step there reports a lost connection
                if node.name != newest_name:
                    self._logins.to(node).call(
                        restorer.drop_extracted, path=restorer.earlier_snapshot(node.name)
                    )
                volumes[node.name] = self._call(restorer.volume, node)
        self._observation, warnings = replace(seen, volumes=volumes), sorted(failures)
        if len(snapshots_by_node) <= len(seen.description.of(Role.NODE)) // 2:
            warnings.append(
                f"the earlier data is only on {', '.join(sorted(snapshots_by_node))}, and may be missing the "
                "most recent writes"
            )
        written_ms = max(
            (seen.data[path]["written_ms"] for path in copies[newest_name] if path in seen.data), default=0
        )
        return snapshots_by_node[newest_name][1]._replace(warnings=warnings, time_ms=written_ms)

    def _read_backup(self) -> observation.Snapshot:
        """Build the snapshot from the backup, on the first machine that can read the backup. Raises
        InvalidSetup."""
        folder = self._directory / self._description.backup_on
        readers_by_error = dict[str, str]()
        for reader in observation.readers_of_backup(self._observation):
            try:
                snapshot = observation.of_backup(
                    self._logins.to(reader), folder, self._source.flags, self._progress_of(reader)
                )
                if (
                    reader.name in self._observation.volumes
                ):  # the snapshot may have taken some of a node's space
                    volumes = {**self._observation.volumes, reader.name: self._call(restorer.volume, reader)}
                    self._observation = replace(self._observation, volumes=volumes)
                return snapshot
            except Refused as refused:
                readers_by_error.setdefault(str(refused), reader.name)
        message = "; ".join(f"on {name}, {failure}" for failure, name in readers_by_error.items())
        if self._description.backup_on not in readers_by_error.values():
            message += (
                f"; if only {folder.name} had access, add credentials to {folder}/backup.env, "
                f"or run `clientctl backup restore {self._description.backup} FILE` where you have access, "
                f"and {self._observation.mention('restore', 'FILE')}"
            )
        raise InvalidSetup(message)

    # The phases. These methods may raise Blocked.

    def _stage(self, nodes: Sequence[Machine]) -> None:
        members = ",".join(f"{node.name}={peer_url(node)}" for node in nodes)
        argv = [remote.PYTHON, "-I", "-m", "raftd.backup", f"--bump-revision={BUMP_REVISION_AUTO}"]
        argv.append(f"--initial-cluster={members}")

        def stage(node: Machine) -> None:
            if snapshot_adoption.buckets:
                path = restorer.received_snapshot(node.name, self._record["id"])
                remote.call_installed(
                    self._logins.to(node), contents.replace_buckets, path, snapshot_adoption.buckets
                )
            result = self._call(restorer.stage, node, record=self._record_of(node), argv=argv)
            observation.check_exit(result, "restoring the snapshot")

        try:
            snapshot, snapshot_adoption = self._prepare_snapshot()
            if not self.plan.notes:
                for note in snapshot_adoption.notes:
                    self._progress(f"{note}.")
            for warning in snapshot.warnings:
                if warning not in self.plan.warnings:
                    self._progress(f"Warning: {warning}.")
            self._call_all_or_block(partial(self._call, restorer.discard), nodes)
            self._copy_snapshot(snapshot, nodes)
            self._call_all_or_block(stage, nodes)
        except (Blocked, InvalidSetup, Refused, OSError) as error:
            for node in nodes:
                with suppress(Refused):  # the next restore deletes it
                    self._call(restorer.discard, node)
            raise Blocked(f"no node was stopped: {error}") from None

    def _copy_snapshot(self, snapshot: observation.Snapshot, nodes: Sequence[Machine]) -> None:
        """Relay the snapshot through this computer's memory: the machines cannot log in to each other."""
        next_report_at = time.monotonic()
        size_bytes = snapshot.size_bytes
        for offset in range(0, size_bytes, restorer.CHUNK_BYTES):
            if time.monotonic() >= next_report_at:
                self._progress(
                    f"copying the snapshot: {100 * offset // size_bytes} % of {format_size(size_bytes)}"
                )
                next_report_at = time.monotonic() + PROGRESS_INTERVAL_S
            chunk = snapshot.read_chunk(offset)
            self._call_all_or_block(
                partial(self._call, restorer.receive, number=self._record["id"], chunk=chunk), nodes
            )

    def _stop(self, nodes: Sequence[Machine]) -> None:
        def stop(node: Machine) -> None:
            if node in self._participating_nodes():
                self._call(restorer.stop, node, record=self._record_of(node))
            elif self._observation.claims[node.name]["has_data"]:
                self._logins.to(node).call(removal.stop, services=[f"raftd@{node.name}"])

        self._has_stopped_nodes = True
        if nodes:
            self._progress("stopping the nodes")
        self._call_all_or_block(stop, nodes, self._unfinished_text)

    def _switch(self, nodes: Sequence[Machine]) -> None:
        def switch(node: Machine) -> None:
            self._call(restorer.switch, node, number=self._record["id"])
            if self._record_of(node)["incoming"] and self._observation.claims[node.name]["has_data"]:
                self.outcomes.note(
                    node.name, f"moved its data to {restorer.earlier_data(node.name, self._record['id'])}"
                )

        self._progress("replacing the nodes' data")
        self._call_all_or_block(switch, nodes, self._unfinished_text)

    def _start(self, machines: Sequence[Machine]) -> None:
        self._lineage_began_at = time.monotonic()
        if planning.puts_back(self._record):
            self._mark_done()  # the earlier cluster may have been unable to serve
        self._progress("starting the nodes")
        super()._start(machines)

    def _await_cluster(self) -> None:
        self._progress("waiting for the restored cluster")
        try:
            trio.run(until_healthy, self._operator_client(), self._wait_s)
        except Blocked as blocked:
            raise Blocked(f"{blocked}; {self._unfinished_text}") from None
        self._mark_done()

    def _mark_done(self) -> None:
        self.is_done = True
        self._folders.mark_bootstrapped()
        self.outcomes.note(CLUSTER, f"has {self._record['title']}")

    # Requests

    def _participating_nodes(self) -> list[Machine]:
        return [machine for machine in self._description.machines if machine.name in self._record["nodes"]]

    def _record_of(self, node: Machine) -> restorer.Record:
        return {**self._record, "incoming": planning.incoming_of(self._observation, self._record, node.name)}

    def _call_all_or_block(
        self,
        function: Callable[[Machine], object],
        nodes: Sequence[Machine],
        remedy: str = "fix that, and run this again",
    ) -> None:
        """Call a function for these nodes, unless one has failed. Raises Blocked if a node has failed before
        or during the call."""
        if self.outcomes.dropped.isdisjoint(node.name for node in nodes):
            self._for_each_machine(function, nodes)
        if failed := [node.name for node in nodes if node.name in self.outcomes.dropped]:
            raise Blocked(f"{', '.join(failed)} failed; {remedy}")

    def _call(self, function: Callable[..., object], node: Machine, **arguments: Any) -> Any:
        return self._logins.to(node).call(
            function,
            timeout_s=remote.DATABASE_TIMEOUT_S,
            progress=self._progress_of(node),
            name=node.name,
            **arguments,
        )
