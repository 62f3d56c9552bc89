"""Installs a release on the machines that need it. Running services stay on their current release."""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from clientctl.tools.machines.apply.building import build
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.observe.offers import Choice
from clientctl.tools.machines.observe.software import BYTES_MAX, Kind
from clientctl.tools.machines.plan.installation import ReleaseSource, Rollout
from clientctl.tools.machines.plan.outcomes import Outcomes
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer, transfer
from clientctl.tools.machines.system_python.host import Refused

STEP_TIMEOUT_S: Final = 60 * 60
PARTS_PER_REPORT: Final = 8


def remove_remains(machines: Sequence[Machine], logins: Logins, outcomes: Outcomes) -> None:
    """Delete the temporary files of interrupted installations."""

    def remove(machine: Machine) -> None:
        with outcomes.catching(machine.name):
            if logins.to(machine).call(installer.remove_remains):
                outcomes.note(machine.name, "deleted the files left by an interrupted installation")

    logins.each(remove, machines)


class Installation:
    def __init__(
        self,
        observation: Observation,
        choice: Choice,
        logins: Logins,
        outcomes: Outcomes,
        progress: Callable[[str], None],
    ) -> None:
        self._observation = observation
        self._offer = observation.software
        self._rollout = Rollout(observation, choice)
        self._release_name = self._rollout.release_name
        self._is_pure = bool(choice.is_pure)
        self._logins = logins
        self._outcomes = outcomes
        self._progress = progress

    def run(self, machines: Sequence[Machine]) -> None:
        """Install the release on these machines, and drop each machine on which the installation fails."""
        self._progress(
            f"installing {self._release_name} on {', '.join(machine.name for machine in machines)}"
        )
        has_copy = self._logins.each(self._has_working_copy, machines)
        switching = [machine for machine, works in zip(machines, has_copy, strict=True) if works]
        machines_by_source: defaultdict[ReleaseSource | None, list[Machine]] = defaultdict(list)
        for machine in machines:
            if machine not in switching and machine.name not in self._outcomes.dropped:
                machines_by_source[self._rollout.source_for(machine.name)].append(machine)
        for source, group in machines_by_source.items():
            self._send_to(group, source)
        self._logins.each(self._switch, switching)

    def _has_working_copy(self, machine: Machine) -> bool:
        works = False
        if self._rollout.has_release(machine.name):
            with self._outcomes.catching(machine.name):
                works = self._call(machine, installer.can_run, name=self._release_name)
        return works

    def _switch(self, machine: Machine) -> None:
        with self._outcomes.catching(machine.name):
            self._call(machine, installer.switch, name=self._release_name, upgrade=self._offer.upgrade)
            self._outcomes.note(machine.name, f"switched to release {self._release_name}")

    def _send_to(self, machines: Sequence[Machine], source: ReleaseSource | None) -> None:
        try:
            if source is None:
                raise Refused(
                    f"its copy of {self._release_name} does not run; give that release with --software"
                )
            files, title = self._obtain(source)
        except Refused as refused:
            for machine in machines:
                self._outcomes.drop(machine.name, str(refused))
        else:
            self._logins.each(partial(self._install, files=files, title=title), machines)

    def _obtain(self, source: ReleaseSource) -> tuple[dict[str, bytes], str]:
        """Return the files to send, and what to call them in the report. Raises Refused."""
        is_pure = self._is_pure
        if source.servers:
            server, content = self._fetch_from_any(source)
            title = f"release {self._release_name} from {server}"
            is_pure = not self._observation.inspection.facts[server]["releases"][self._release_name][
                "is_compiled"
            ]
        else:
            assert self._offer.software is not None
            content, title = self._offer.software.content, self._offer.software.path.name
        if source.kind is not Kind.CHECKOUT:
            return {source.kind: content}, title
        archive = build(content, self._release_name, source.processor, self._progress, is_pure=is_pure)
        title = "raftd (plain Python)" if is_pure else "raftd (compiled)"
        return {Kind.CHECKOUT: content, Kind.ARCHIVE: archive}, title

    def _fetch_from_any(self, source: ReleaseSource) -> tuple[str, bytes]:
        """Return the first server that hands out the file, and that file. Raises Refused."""
        read = transfer.read_archive if source.kind is Kind.ARCHIVE else transfer.read_kept
        machines = {machine.name: machine for machine in self._observation.in_service}
        reasons = []
        for server in source.servers:
            try:
                return server, self._fetch(machines[server], read)
            except Refused as refused:
                reasons.append(f"{server}: {refused}")
        raise Refused(
            f"cannot fetch release {self._release_name} ({'; '.join(reasons)}); give it with --software"
        )

    def _fetch(self, server: Machine, read: Callable[..., bytes]) -> bytes:
        self._progress(f"fetching {self._release_name} from {server.name}")
        content = bytearray()
        while part := self._call(server, read, name=self._release_name, offset=len(content)):
            content += part
            if len(content) > BYTES_MAX:
                raise Refused(f"it is larger than {BYTES_MAX >> 20} MiB")
            if not len(content) % (PARTS_PER_REPORT * transfer.PART_BYTES):
                self._progress(f"{server.name}: fetched {len(content) >> 20} MiB")
        return bytes(content)

    def _install(self, machine: Machine, files: Mapping[str, bytes], title: str) -> None:
        with self._outcomes.catching(machine.name):
            for name, content in files.items():
                for number, offset in enumerate(range(0, len(content), transfer.PART_BYTES)):
                    if number and not number % PARTS_PER_REPORT:
                        self._progress(f"{machine.name}: sent {offset >> 20} of {len(content) >> 20} MiB")
                    part = content[offset : offset + transfer.PART_BYTES]
                    self._call(machine, transfer.receive, name=name, offset=offset, content=part)
            digests = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
            self._call(
                machine,
                installer.install,
                name=self._release_name,
                digests=digests,
                upgrade=self._offer.upgrade,
            )
            self._outcomes.note(machine.name, f"installed {title}")

    def _call(self, machine: Machine, function: Callable[..., object], /, **arguments: Any) -> Any:
        def progress(text: str) -> None:
            self._progress(f"{machine.name}: {text}")

        return self._logins.to(machine).call(
            function, timeout_s=STEP_TIMEOUT_S, progress=progress, **arguments
        )
