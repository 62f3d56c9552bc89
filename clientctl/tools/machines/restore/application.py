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

from clientctl.tools.machines import remote
from clientctl.tools.machines.configuration import peer_url
from clientctl.tools.machines.delivery import Delivery, Phases
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.outcomes import CLUSTER
from clientctl.tools.machines.plan import Plan
from clientctl.tools.machines.planning import Options, Phase
from clientctl.tools.machines.preparation import MachineFolders
from clientctl.tools.machines.restore import observation, planning
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import removal, restorer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.reconciliation import Blocked, until_healthy
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.settings.units import format_size

PROGRESS_INTERVAL_S: Final = 5.0
_UNFINISHED: Final = "the restore is unfinished; run the same command again, or `clientctl restore --undo`"


class Source(NamedTuple):
    """What to restore."""

    command: str
    """The arguments that have chosen it, as they were typed: '15m ago' must resume what it has begun."""
    file: Path | None = None
    flags: Sequence[str] = ()
    """For `backup restore`."""


class Restore(Delivery):
    """`is_done` tells after `apply` whether the nodes have their data, whatever else has failed."""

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
        self._source = source
        self._snapshot = observation.of_file(source.file) if source.file else None
        super().__init__(folders, logins, wait_s, progress, options._replace(restores=True))

    def apply(self) -> None:
        super().apply()
        # Last of all: from now on, the same command would restore again, and drop the writes since.
        for node in self._nodes() if self.is_done else ():
            with self.outcomes.catching(node.name):
                self._call(restorer.finish, node, number=self._record["id"])

    def _make_plan(self) -> Plan:
        seen, delivery = self._seen, super()._make_plan()
        if delivery.refusal:
            return delivery
        try:
            nodes, digest = (
                planning.choose_nodes(seen, delivery),
                self._snapshot.digest if self._snapshot else "",
            )
            self._record = planning.choose_record(seen, nodes, self._source.command, digest, int(time.time()))
            bare = delivery.names_in(Phase.INSTALL_SOFTWARE)
            if planning.needs_snapshot(self._record) and (
                self._snapshot or observation.reader_of_backup(seen).name not in bare
            ):
                self._checked_snapshot()
        except InvalidSetup as obstacle:
            return Plan(problems=delivery.problems, refusal=f"nothing was changed: {obstacle}")
        return planning.plan_restore(seen, delivery, self._record, self._snapshot)

    def _phases(self) -> Phases:
        return super()._phases() | {
            Phase.STAGE_DATA: self._stage,
            Phase.STOP_NODES: self._stop,
            Phase.SWITCH_DATA: self._switch,
            Phase.AWAIT_CLUSTER: lambda _: self._await_cluster(),
        }

    def _checked_snapshot(self) -> observation.Snapshot:
        """Return the snapshot, which is made at the first call. Raises InvalidSetup."""
        if self._snapshot is None:
            reader, folder = (
                observation.reader_of_backup(self._seen),
                self._directory / self._description.backup_on,
            )
            try:
                self._snapshot = observation.of_backup(
                    self._logins.to(reader), folder, self._source.flags, self._progress_of(reader)
                )
                if reader.name in self._seen.volumes:  # the snapshot may have taken some of a node's space
                    volumes = {**self._seen.volumes, reader.name: self._call(restorer.volume, reader)}
                    self._seen = replace(self._seen, volumes=volumes)
            except Refused as refused:
                raise InvalidSetup(f"on {reader.name}, {refused}") from None
        planning.check_space(self._seen.volumes, self._record, self._snapshot)
        self._record["title"] = self._snapshot.title
        return self._snapshot

    # The phases. These methods may raise Blocked.

    def _stage(self, nodes: Sequence[Machine]) -> None:
        members = ",".join(f"{node.name}={peer_url(node)}" for node in nodes)
        argv = [remote.PYTHON, "-I", "-m", "raftd.backup", f"--bump-revision={BUMP_REVISION_AUTO}"]
        argv.append(f"--initial-cluster={members}")

        def stage(node: Machine) -> None:
            ended = self._call(restorer.stage, node, record=self._record_of(node), argv=argv)
            observation.check_exit(ended, "restoring the snapshot")

        try:
            snapshot = self._checked_snapshot()
            for warning in (warning for warning in snapshot.warnings if warning not in self.plan.warnings):
                self._progress(f"Warning: {warning}.")
            self._on_all(partial(self._call, restorer.discard), nodes)
            self._copy(snapshot, nodes)
            self._on_all(stage, nodes)
        except (Blocked, InvalidSetup, Refused, OSError) as error:
            for node in nodes:
                with suppress(Refused):  # the next restore deletes it
                    self._call(restorer.discard, node)
            raise Blocked(f"no node was stopped: {error}") from None

    def _copy(self, snapshot: observation.Snapshot, nodes: Sequence[Machine]) -> None:
        """Relay the snapshot through this computer's memory: the machines cannot log in to each other."""
        tell_at, size_bytes = time.monotonic(), snapshot.size_bytes
        for offset in range(0, size_bytes, restorer.CHUNK_BYTES):
            if time.monotonic() >= tell_at:
                self._progress(
                    f"copying the snapshot: {100 * offset // size_bytes} % of {format_size(size_bytes)}"
                )
                tell_at = time.monotonic() + PROGRESS_INTERVAL_S
            chunk = snapshot.read_chunk(offset)
            self._on_all(partial(self._call, restorer.receive, number=self._record["id"], chunk=chunk), nodes)

    def _stop(self, nodes: Sequence[Machine]) -> None:
        def stop(node: Machine) -> None:
            if node in self._nodes():
                self._call(restorer.stop, node, record=self._record_of(node))
            elif self._seen.claims[node.name]["has_data"]:
                self._logins.to(node).call(removal.stop, services=[f"raftd@{node.name}"])

        if nodes:
            self._progress("stopping the nodes")
        self._on_all(stop, nodes, _UNFINISHED)

    def _switch(self, nodes: Sequence[Machine]) -> None:
        def switch(node: Machine) -> None:
            self._call(restorer.switch, node, number=self._record["id"])
            if self._record_of(node)["incoming"] and self._seen.claims[node.name]["has_data"]:
                self.outcomes.note(
                    node.name, f"moved its data to {restorer.earlier_data(node.name, self._record['id'])}"
                )

        self._progress("replacing the nodes' data")
        self._on_all(switch, nodes, _UNFINISHED)

    def _start(self, machines: Sequence[Machine]) -> None:
        self._lineage_began_at = time.monotonic()
        if self._source.command == planning.UNDO:
            self._note_done()  # the earlier cluster may have been unable to serve
        self._progress("starting the nodes")
        super()._start(machines)

    def _await_cluster(self) -> None:
        self._progress("waiting for the restored cluster")
        try:
            trio.run(until_healthy, self._client(), self._wait_s)
        except Blocked as blocked:
            raise Blocked(f"{blocked}; {_UNFINISHED}") from None
        self._note_done()

    def _note_done(self) -> None:
        self.is_done = True
        self._folders.note_founded()
        self.outcomes.note(CLUSTER, f"has {self._record['title']}")

    # Requests

    def _nodes(self) -> list[Machine]:
        return [machine for machine in self._description.machines if machine.name in self._record["nodes"]]

    def _record_of(self, node: Machine) -> restorer.Record:
        return {**self._record, "incoming": planning.incoming_of(self._seen, self._record, node.name)}

    def _on_all(
        self,
        function: Callable[[Machine], object],
        nodes: Sequence[Machine],
        remedy: str = "correct that, and run this again",
    ) -> None:
        """Call a function for these nodes, unless one has failed. Raises Blocked if one has, or does."""
        if self.outcomes.dropped.isdisjoint(node.name for node in nodes):
            self._each(function, nodes)
        if failed := [node.name for node in nodes if node.name in self.outcomes.dropped]:
            raise Blocked(f"{', '.join(failed)} failed; {remedy}")

    def _call(self, function: Callable[..., object], node: Machine, **arguments: object) -> Any:
        return self._logins.to(node).call(
            function,
            timeout_s=observation.DATABASE_TIMEOUT_S,
            progress=self._progress_of(node),
            name=node.name,
            **arguments,
        )
