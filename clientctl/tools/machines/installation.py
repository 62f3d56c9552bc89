"""Installs raftd on the machines that lack it, or on request on all that have other software."""

import base64
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from clientctl.arguments.output_file import write_output
from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines.checks import unfitness
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.outcomes import Outcome
from clientctl.tools.machines.software import Software, read_software
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.members.survey import Problem
from raftd.shared.tls.identity import Role

COMPILER_MEMORY_MIB: Final = 1000
"""mypyc peaks at 841 MiB."""
COMPILER_DISK_MIB: Final = 1500
STEP_TIMEOUT_S: Final = 60 * 60
WHEELS: Final = ".wheels"
"""In the certificates' directory: compiled wheels, for later machines, a resumed upgrade or a rollback."""
KEPT_RELEASES: Final = 2


class Choice(NamedTuple):
    """What to install, and where."""

    source: Path | None = None
    """A checkout or a package; by default this program's own checkout."""
    upgrades: bool = False
    """Whether it replaces other software on the machines."""
    is_pure: bool = False
    """Whether to do without compiling."""


class _Wheel(NamedTuple):
    name: str
    content: str
    """In Base64."""
    note: str
    """Whether it is compiled, and otherwise why not."""


class Installation:
    """`machines` are those that are to get the software, among the ones that have `facts`. `directory` is
    that of the certificates. The constructor may raise InvalidSetup or OSError."""

    def __init__(
        self,
        choice: Choice,
        machines: Sequence[Machine],
        facts: Mapping[str, Facts],
        logins: Logins,
        directory: Path,
        progress: Callable[[str], None],
    ) -> None:
        self._choice = choice
        self._facts = facts
        self._logins = logins
        self._wheels = directory / WHEELS
        self._progress = progress
        self.machines = [it for it in machines if it.name in facts and self._lacks_software(facts[it.name])]

    def problems(self) -> list[Problem]:
        """Return what is in the way. Raises CertificatesRefused or OSError for a source that was named."""
        try:
            is_package = bool(self.machines) and self._software.is_package
        except CertificatesRefused as refused:
            if self._choice.source:
                raise
            return [Problem(it.name, "raftd is not installed there", str(refused)) for it in self.machines]
        problems: list[Problem] = []
        for machine in self.machines:
            facts = self._facts[machine.name]
            problems += unfitness(machine, facts, needs_python=not is_package)
            if facts["is_packaged"] and not is_package:
                problems.append(
                    Problem(machine.name, "it has the Debian package", "give --software FILE.deb")
                )
            if is_package and facts["system"].startswith("amzn"):
                problems.append(Problem(machine.name, "it takes no Debian package", "install a checkout"))
        return problems

    def run(self, outcomes: Mapping[str, Outcome]) -> None:
        """Install on the machines that have not failed. Running services keep their release."""
        if not (machines := [it for it in self.machines if not outcomes[it.name].error]):
            return
        self._progress(f"installing {self._software.path} on {', '.join(it.name for it in machines)}")
        content = base64.b64encode(self._software.content).decode()
        alike: defaultdict[tuple[str, str], list[Machine]] = defaultdict(list)

        def begin(machine: Machine) -> str:
            with outcomes[machine.name].catching():
                if not self._software.is_package:
                    return str(self._call(machine, installer.prepare))
                self._call(machine, installer.install_package, content=content, source=self._software.digest)
                outcomes[machine.name].changes.append(f"installed {self._software.path.name}")
            return ""

        for machine, python in zip(machines, self._logins.each(begin, machines), strict=True):
            if python:
                alike[_kind(self._facts[machine.name]), python].append(machine)
        self._logins.each(lambda kind: self._install_alike(alike[kind], kind[1], content, outcomes), alike)

    @cached_property
    def _software(self) -> Software:
        return read_software(self._choice.source)

    def _lacks_software(self, facts: Facts) -> bool:
        if not facts["is_installed"] or not self._choice.upgrades:
            return not facts["is_installed"]
        if facts["source"] != self._software.digest:
            return True
        is_final = facts["is_compiled"] or self._choice.is_pure or self._software.is_package
        return not is_final and any(
            _kind(it) == _kind(facts) and _can_compile(it) for it in self._facts.values()
        )

    def _install_alike(
        self, machines: Sequence[Machine], python: str, archive: str, outcomes: Mapping[str, Outcome]
    ) -> None:
        """Build one wheel for these machines, and install it on all."""
        # Compiling slows a machine down, which harms a node most.
        builder = max(machines, key=lambda it: (_can_compile(self._facts[it.name]), it.role is not Role.NODE))
        try:
            wheel = self._wheel(builder, python, archive)
        except Refused as refused:
            for machine in machines:
                reason = refused if machine == builder else f"raftd could not be built on {builder.name}"
                outcomes[machine.name].error = str(reason)
            return

        def install(machine: Machine) -> None:
            files = {"archive": archive, "name": wheel.name, "content": wheel.content}
            with outcomes[machine.name].catching():
                self._call(
                    machine, installer.install_wheel, python=python, source=self._software.digest, **files
                )
                outcomes[machine.name].changes.append(f"installed raftd ({wheel.note})")

        self._logins.each(install, machines)

    def _wheel(self, builder: Machine, python: str, archive: str) -> _Wheel:
        """Raises Refused."""
        facts = self._facts[builder.name]
        kept = self._wheels / self._software.digest[:16] / f"{_kind(facts)} {python}".replace(" ", "-")
        if self._choice.is_pure:
            note = "plain Python"
        elif found := next(kept.glob("*.whl"), None):
            return _Wheel(found.name, base64.b64encode(found.read_bytes()).decode(), "compiled")
        elif not _can_compile(facts):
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
                self._keep(kept / Path(built["name"]).name, base64.b64decode(built["content"]))
                return _Wheel(**built, note="compiled")
        built = self._call(builder, installer.build, archive=archive, python=python, compiled=False)
        return _Wheel(**built, note=note)

    def _keep(self, path: Path, content: bytes) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_output(path, content, 0o644)
        for old in sorted(self._wheels.iterdir(), key=lambda it: it.stat().st_mtime)[:-KEPT_RELEASES]:
            shutil.rmtree(old, ignore_errors=True)

    def _call(self, machine: Machine, function: Callable[..., object], **arguments: Any) -> Any:
        def progress(text: str) -> None:
            self._progress(f"{machine.name}: {text}")

        return self._logins.to(machine).call(
            function, timeout_s=STEP_TIMEOUT_S, progress=progress, **arguments
        )


def _kind(facts: Facts) -> str:
    return f"{facts['system']} {facts['processor']}"


def _can_compile(facts: Facts) -> bool:
    return facts["available_mib"] >= COMPILER_MEMORY_MIB and facts["disk_mib"] >= COMPILER_DISK_MIB
