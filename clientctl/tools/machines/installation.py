"""Installs raftd on the machines that lack it, or on request on all that have other software."""

import base64
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from clientctl.arguments.output_file import write_output
from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines.checks import unfitness
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.outcomes import Outcomes
from clientctl.tools.machines.software import Software, read_kept, read_software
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
SOFTWARE: Final = ".software"
"""Likewise: the software that was installed, so that a later machine gets the same release."""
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


class Offer(NamedTuple):
    """The software for the machines that need any."""

    software: Software | None = None
    title: str = ""
    obstacle: str = ""
    """Why there is none, although it is needed."""


def offer_for(choice: Choice, facts: Mapping[str, Facts], directory: Path) -> Offer:
    """Unless the operator has chosen, take the release that most machines have, if the directory has kept
    it. Raises CertificatesRefused or OSError for software that was asked for."""
    if not choice.upgrades and all(own["is_installed"] for own in facts.values()):
        return Offer()
    is_chosen = choice.upgrades or choice.source is not None
    sources = Counter(own["source"] for _, own in sorted(facts.items()) if own["source"].isalnum())
    for digest, _ in [] if is_chosen else sources.most_common(1):
        if kept := next((directory / SOFTWARE / digest).glob("[!.]*"), None):
            return Offer(read_kept(kept, digest), "the release of the other machines")
    try:
        software = read_software(choice.source)
    except CertificatesRefused as refused:
        if is_chosen:
            raise
        return Offer(obstacle=str(refused))
    return Offer(software, str(software.path))


def lacks_software(name: str, facts: Mapping[str, Facts], choice: Choice, offer: Offer) -> bool:
    own = facts[name]
    if not own["is_installed"] or not choice.upgrades or offer.software is None:
        return not own["is_installed"]
    if own["source"] != offer.software.digest:
        return True
    is_final = own["is_compiled"] or choice.is_pure or offer.software.is_package
    return not is_final and any(
        _kind(found) == _kind(own) and _can_compile(found) for found in facts.values()
    )


def obstacles(machine: Machine, facts: Facts, offer: Offer) -> Iterator[Problem]:
    """Yield why a machine cannot get the software."""
    if offer.software is None:
        yield Problem(machine.name, "raftd is not installed there", offer.obstacle)
        return
    is_package = offer.software.is_package
    yield from unfitness(machine, facts, needs_python=not is_package)
    if facts["is_packaged"] and not is_package:
        yield Problem(machine.name, "it has the Debian package", "give --software FILE.deb")
    if is_package and facts["system"].startswith("amzn"):
        yield Problem(machine.name, "it takes no Debian package", "install a checkout")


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
        name = self._software.path.name if self._software.is_package else "source.tar.gz"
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
                alike[_kind(self._facts[machine.name]), python].append(machine)
        self._logins.each(lambda kind: self._install_alike(alike[kind], kind[1], content, outcomes), alike)

    def _install_alike(
        self, machines: Sequence[Machine], python: str, archive: str, outcomes: Outcomes
    ) -> None:
        """Build one wheel for these machines, and install it on all."""
        # Compiling slows a machine down, which harms a node most.
        builder = max(
            machines,
            key=lambda machine: (_can_compile(self._facts[machine.name]), machine.role is not Role.NODE),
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


def _kind(facts: Facts) -> str:
    return f"{facts['system']} {facts['processor']}"


def _can_compile(facts: Facts) -> bool:
    return facts["available_mib"] >= COMPILER_MEMORY_MIB and facts["disk_mib"] >= COMPILER_DISK_MIB
