"""Installs raftd on the machines that lack it, or on request on all that have other software."""

import base64
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from clientctl.files.output_file import write_output
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.software import (
    ARCHIVE,
    SOFTWARE,
    Choice,
    Software,
)
from clientctl.tools.machines.plan.installation import (
    COMPILER_DISK_MIB,
    COMPILER_MEMORY_MIB,
    can_compile,
    platform_of,
)
from clientctl.tools.machines.plan.outcomes import Outcomes
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.inspection import Facts
from raftd.shared.tls.identity import Role

STEP_TIMEOUT_S: Final = 60 * 60
WHEELS: Final = ".wheels"
"""In the certificates' directory: compiled wheels, for later machines, a resumed upgrade or a rollback."""
KEPT_RELEASES: Final = 2


class _Wheel(NamedTuple):
    name: str
    content: str
    """In Base64."""
    note: str
    """Whether it is compiled, and otherwise why not."""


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
        self._choice = choice
        self._facts = facts
        self._logins = logins
        self._wheels, self._sources = directory / WHEELS, directory / SOFTWARE
        self._progress = progress

    def run(self, machines: Sequence[Machine], outcomes: Outcomes) -> None:
        """Install on these machines. Running services keep their release."""
        name = self._software.path.name if self._software.is_package else ARCHIVE
        self._keep(self._sources, self._sources / self._software.digest / name, self._software.content)
        content = base64.b64encode(self._software.content).decode()
        alike: defaultdict[tuple[str, str], list[Machine]] = defaultdict(list)

        def begin(machine: Machine) -> str:
            with outcomes.catching(machine.name):
                if not self._software.is_package:
                    return str(self._call(machine, installer.prepare))
                self._call(machine, installer.install_package, content=content, source=self._software.digest)
                outcomes.note(machine.name, f"installed {self._software.path.name}")
            return ""

        for machine, python in zip(machines, self._logins.each(begin, machines), strict=True):
            if python:
                alike[platform_of(self._facts[machine.name]), python].append(machine)
        self._logins.each(lambda kind: self._install_alike(alike[kind], kind[1], content, outcomes), alike)

    def _install_alike(
        self, machines: Sequence[Machine], python: str, archive: str, outcomes: Outcomes
    ) -> None:
        """Build one wheel for these machines, and install it on all."""
        # Compiling slows a machine down, which harms a node most.
        builder = max(
            machines,
            key=lambda machine: (can_compile(self._facts[machine.name]), machine.role is not Role.NODE),
        )
        try:
            wheel = self._wheel(builder, python, archive)
        except Refused as refused:
            for machine in machines:
                reason = refused if machine == builder else f"raftd could not be built on {builder.name}"
                outcomes.drop(machine.name, str(reason))
            return

        def install(machine: Machine) -> None:
            files = {"archive": archive, "name": wheel.name, "content": wheel.content}
            with outcomes.catching(machine.name):
                self._call(
                    machine, installer.install_wheel, python=python, source=self._software.digest, **files
                )
                outcomes.note(machine.name, f"installed raftd ({wheel.note})")

        self._logins.each(install, machines)

    def _wheel(self, builder: Machine, python: str, archive: str) -> _Wheel:
        """Raises Refused."""
        facts = self._facts[builder.name]
        kept = self._wheels / self._software.digest[:16] / f"{platform_of(facts)} {python}".replace(" ", "-")
        if self._choice.is_pure:
            note = "plain Python"
        elif found := next(kept.glob("*.whl"), None):
            return _Wheel(found.name, base64.b64encode(found.read_bytes()).decode(), "compiled")
        elif not can_compile(facts):
            note = (
                f"plain Python, which is slower: compiling needs a machine with {COMPILER_MEMORY_MIB} MiB of "
                f"free memory and {COMPILER_DISK_MIB} MiB of free disk space"
            )
        else:
            try:
                built = self._call(builder, installer.build, archive=archive, python=python, compiled=True)
            except Refused as refused:
                note = f"plain Python, which is slower: compiling has failed with {refused}"
            else:
                self._keep(self._wheels, kept / Path(built["name"]).name, base64.b64decode(built["content"]))
                return _Wheel(**built, note="compiled")
        built = self._call(builder, installer.build, archive=archive, python=python, compiled=False)
        return _Wheel(**built, note=note)

    def _keep(self, cache: Path, path: Path, content: bytes) -> None:
        """Add a file to a cache, and drop the older releases that no machine has."""
        path.parent.mkdir(parents=True, exist_ok=True)
        write_output(path, content, 0o644)
        for old in sorted(cache.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_RELEASES]:
            if not any(facts["source"].startswith(old.name) for facts in self._facts.values()):
                shutil.rmtree(old, ignore_errors=True)

    def _call(self, machine: Machine, function: Callable[..., object], **arguments: Any) -> Any:
        def progress(text: str) -> None:
            self._progress(f"{machine.name}: {text}")

        return self._logins.to(machine).call(
            function, timeout_s=STEP_TIMEOUT_S, progress=progress, **arguments
        )
