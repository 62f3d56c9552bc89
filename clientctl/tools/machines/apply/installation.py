"""Installs raftd on the machines that lack it, or on request on all that have other software."""

import base64
import hashlib
import shutil
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final

from clientctl.files.output_file import write_output
from clientctl.tools.machines.apply.building import build
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.software import SOFTWARE, Choice, Kind, Software
from clientctl.tools.machines.plan.outcomes import Outcomes
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.inspection import Facts

STEP_TIMEOUT_S: Final = 60 * 60
KEPT_RELEASES: Final = 2
PARTS_PER_REPORT: Final = 8


class Installation:
    """`directory` is that of the certificates."""

    def __init__(
        self,
        software: Software,
        choice: Choice,
        facts: Mapping[str, Facts],
        logins: Logins,
        directory: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._software = software
        self._is_pure = bool(choice.is_pure)
        self._facts = facts
        self._logins = logins
        self._kept = directory / SOFTWARE
        self._progress = progress

    def run(self, machines: Sequence[Machine], outcomes: Outcomes) -> None:
        """Install on these machines. Running services keep their release."""

        def processor_of(machine: Machine) -> str:
            return self._facts[machine.name]["processor"]

        self._keep()
        for processor, group in groupby(sorted(machines, key=processor_of), processor_of):
            alike = list(group)
            try:
                files = self._files_for(processor)
            except Refused as refused:
                for machine in alike:
                    outcomes.drop(machine.name, str(refused))
            else:
                self._logins.each(partial(self._install, files=files, outcomes=outcomes), alike)

    def _files_for(self, processor: str) -> dict[str, bytes]:
        """Return the software, and then its archive if it is a checkout. Raises Refused."""
        files = {str(self._software.label.kind): self._software.content}
        if Kind.CHECKOUT in files:
            files[Kind.ARCHIVE] = build(self._software, processor, self._progress, is_pure=self._is_pure)
        return files

    def _install(self, machine: Machine, files: Mapping[str, bytes], outcomes: Outcomes) -> None:
        def progress(text: str) -> None:
            self._progress(f"{machine.name}: {text}")

        with outcomes.catching(machine.name):
            call = partial(self._logins.to(machine).call, timeout_s=STEP_TIMEOUT_S, progress=progress)
            for name, content in files.items():
                for number, offset in enumerate(range(0, len(content), installer.PART_BYTES)):
                    if number and not number % PARTS_PER_REPORT:
                        progress(f"sent {offset >> 20} of {len(content) >> 20} MiB")
                    part = base64.b64encode(content[offset : offset + installer.PART_BYTES]).decode()
                    call(installer.receive, name=name, offset=offset, part=part)
            digests = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
            call(installer.install, digests=digests, source=self._software.digest)
            built = "raftd (plain Python)" if self._is_pure else "raftd (compiled)"
            what = built if Kind.CHECKOUT in files else self._software.path.name
            outcomes.note(machine.name, f"installed {what}")

    def _keep(self) -> None:
        """Keep the software in the directory, and drop the older releases that no machine has."""
        (folder := self._kept / self._software.digest).mkdir(parents=True, exist_ok=True)
        write_output(folder / self._software.label.kind, self._software.content, 0o644)
        for old in sorted(self._kept.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_RELEASES]:
            if not any(facts["source"] == old.name for facts in self._facts.values()):
                shutil.rmtree(old, ignore_errors=True)
