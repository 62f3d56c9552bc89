"""Decides which machines get a release, where each gets it from, and what stands in the way."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.observe.offers import Choice
from clientctl.tools.machines.observe.preflight import unfitness
from clientctl.tools.machines.observe.software import Kind
from clientctl.tools.machines.observe.versions import OLDEST_VERSION, is_unsupported, regressions, version_of
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.machines.system_python.releases import Release
from clientctl.tools.members.cluster_status import Problem
from raftd.shared.tls.identity import Role


class ReleaseSource(NamedTuple):
    """The file that a machine is sent. A checkout is built first."""

    kind: Kind
    processor: str
    servers: tuple[str, ...] = ()
    """The servers from which it can be fetched, in order of preference; none for the operator's software."""


class Change(NamedTuple):
    """A part of a plan's step."""

    text: str = ""
    goes_back: bool = False


class Rollout:
    """How the offered release gets to the machines. `targets` are the machines that get the release."""

    def __init__(self, seen: Observation, choice: Choice) -> None:
        self._seen, self._choice = seen, choice
        self._offer, self._facts, self._servers = seen.software, seen.inspection.facts, seen.servers
        self.release_name = self._offer.release["name"] if self._offer.release else ""
        """The name of the offered release; empty if there is none."""
        software = self._offer.software
        self._is_package = software is not None and software.kind is Kind.PACKAGE
        self.unsupported = {
            name: f"it has raftd {facts['version']}, which is too old for this `deliver`; first upgrade it "
            f"with the `deliver` of {OLDEST_VERSION}"
            for name, facts in self._facts.items()
            if is_unsupported(facts["version"])
        }
        """The reason for refusing each machine whose release is too old."""
        self.targets = [machine for machine in seen.description.machines if self._needs_release(machine)]

    def has_release(self, machine_name: str) -> bool:
        """True if a machine already has a copy of the release, so that it only has to switch to it."""
        facts = self._facts[machine_name]
        if (stored := facts["releases"].get(self.release_name)) is None:
            return False
        # dpkg must know which release is installed, so the machine needs that release's package.
        return stored["kept"] == Kind.PACKAGE if facts["is_packaged"] else not self._is_package

    def source_for(self, machine_name: str) -> ReleaseSource | None:
        """Return what to send to a machine, if anything fits. Copying is preferred to building."""
        facts, software = self._facts[machine_name], self._offer.software
        processor = facts["processor"]
        if software is not None and software.kind is not Kind.CHECKOUT:
            return ReleaseSource(software.kind, processor)
        holders = {
            server: server_facts
            for server, server_facts in self._servers.facts.items()
            if server != machine_name and self.release_name in server_facts["releases"]
        }
        kept = {
            server: server_facts["releases"][self.release_name]["kept"]
            for server, server_facts in holders.items()
        }
        same_processor = tuple(
            server for server, server_facts in holders.items() if server_facts["processor"] == processor
        )
        with_package = tuple(server for server in same_processor if kept[server] == Kind.PACKAGE)
        if with_package and _takes_packages(facts):
            return ReleaseSource(Kind.PACKAGE, processor, with_package)
        if facts["is_packaged"]:
            return None
        if same_processor:
            return ReleaseSource(Kind.ARCHIVE, processor, same_processor)
        if software is not None:
            return ReleaseSource(Kind.CHECKOUT, processor)
        with_source = tuple(server for server in holders if kept[server] == Kind.CHECKOUT)
        return ReleaseSource(Kind.CHECKOUT, processor, with_source) if with_source else None

    def refusal(self) -> str:
        """Say why the release must not be installed anywhere."""
        release, level = self._offer.release, self._seen.format_level
        if release is None:
            return self._offer.blocker if self._choice.rolls_back else ""
        if self.targets and is_unsupported(version_of(release)):
            return (
                f"this `deliver` cannot install {self.release_name}; use the `deliver` of {OLDEST_VERSION} "
                "for that"
            )
        if (self.targets or self._choice.replaces) and 0 < release["format_level"] < level:
            return (
                f"the cluster's data has format level {level}, and release {self.release_name} can only "
                f"read up to {release['format_level']}; stay on a newer release, or install that one on "
                "empty nodes and restore a snapshot from before the upgrade"
            )
        return ""

    def ignored_choice(self) -> str:
        """Say why the software that the operator has named would be installed nowhere, if that matters."""
        if self._offer.software is None or self._choice.replaces or self.targets:
            return ""
        if not (others := self._with_other_release()):
            return ""
        return (
            f"the release on {', '.join(others)} is not {self._offer.software.path}; add --upgrade to "
            "install it there, or leave --software out"
        )

    def blocking_problems(self, machine: Machine) -> Iterator[Problem]:
        """Yield why one of the `targets` cannot get the release."""
        machine_name, facts, software = machine.name, self._facts[machine.name], self._offer.software
        if self._offer.release is None:
            yield Problem(machine_name, "raftd is not installed there", self._offer.blocker)
            return
        if self.has_release(machine_name):
            return
        yield from unfitness(machine, facts)
        source, processor = self.source_for(machine_name), facts["processor"]
        if facts["is_packaged"] and (source is None or source.kind is not Kind.PACKAGE):
            remedy = (
                "run `clientctl deliver --upgrade --software FILE.deb` with the package of "
                f"{self.release_name}"
            )
            yield Problem(machine_name, "it was installed from the Debian package", remedy)
        elif source is None:
            problem = (
                f"its processor is {processor}, and no server has release {self.release_name} for that "
                "processor"
            )
            yield Problem(machine_name, problem, "give --software a checkout, or the file for that processor")
        elif software is not None and software.processor not in ("", processor):
            problem = f"its processor is {processor}, and {software.path} is for {software.processor}"
            yield Problem(machine_name, problem, "give --software a checkout, or the file for that processor")
        elif source.kind is Kind.PACKAGE and not _takes_packages(facts):
            yield Problem(
                machine_name, "it cannot install a Debian package", "give --software a checkout or an archive"
            )

    def installation(self, machine_name: str) -> Change:
        """Describe how one of the `targets` gets the release."""
        old, software = self._facts[machine_name]["release"], self._offer.software
        source = None if self.has_release(machine_name) else self.source_for(machine_name)
        if source is None:
            text = f"switch to its copy of release {self.release_name}"
        elif source.servers and source.kind is Kind.CHECKOUT:
            text = (
                f"build release {self.release_name} for {source.processor} from the source on "
                f"{source.servers[0]}"
            )
        elif source.servers:
            text = f"copy release {self.release_name} from {source.servers[0]}"
        else:
            assert software is not None
            is_pure = self._choice.is_pure and source.kind is Kind.CHECKOUT
            how = " as plain Python (--no-pure compiles it)" if is_pure else ""
            text = f"install release {self.release_name} from {software.path}{how}"
        if old in ("", self.release_name):
            return Change(text)
        remark = self._downgrade_remark(machine_name, old, self.release_name)
        return Change(f"{text}, replacing {old}{remark}", bool(remark))

    def outdated_units(self, machine_name: str) -> list[str]:
        """Return the services of a machine that run a release other than the one planned for it."""
        units = self._facts[machine_name]["units"] if machine_name in self._facts else {}
        return [
            unit
            for unit, found in units.items()
            if found["release"] not in ("", self._planned_release(machine_name))
        ]

    def change_by_starting(self, machine_name: str, units: Sequence[str]) -> Change:
        """Describe how starting or restarting these services changes the release that they run."""
        if machine_name not in self._facts or any(machine.name == machine_name for machine in self.targets):
            return Change()  # the step that installs the release says so
        known, new = self._facts[machine_name]["units"], self._planned_release(machine_name)
        # A stopped service does not tell what it ran, so it is compared with the other servers.
        running = (known[unit]["release"] or self._servers.prevailing() for unit in units if unit in known)
        if not (old := next((release for release in running if release not in ("", new)), "")):
            return Change()
        remark = self._downgrade_remark(machine_name, old, new)
        return Change(f" with release {new}, replacing {old}{remark}", bool(remark))

    def mismatch_warning(self) -> str:
        """Return a warning if the targets will get a different release from the other machines."""
        if self._choice.replaces or not self.targets or not (others := self._with_other_release()):
            return ""
        return (
            f"{', '.join(machine.name for machine in self.targets)} will get {self.release_name}, which is "
            f"not the release on {', '.join(others)}; give all machines the same one with --upgrade"
        )

    def _needs_release(self, machine: Machine) -> bool:
        machine_name = machine.name
        if (
            machine_name not in self._facts
            or machine_name in self.unsupported
            or (self._choice.rolls_back and not self.release_name)
        ):
            return False
        facts, preview = self._facts[machine_name], self._seen.previews.get(machine_name)
        if not facts["release"]:
            return True
        if self._choice.replaces:
            is_installation_broken = preview is not None and not preview.node
            return (
                facts["release"] != self.release_name
                or is_installation_broken
                or (self._is_package and not facts["is_packaged"])
            )
        is_behind = machine.role is Role.CLIENT and self._servers.was_missed_by(facts)
        return is_behind and self.release_name == self._servers.prevailing()

    def _planned_release(self, machine_name: str) -> str:
        """Return the release that a machine will have once the plan is applied."""
        is_target = any(machine.name == machine_name for machine in self.targets)
        return self.release_name if is_target else self._facts[machine_name]["release"]

    def _with_other_release(self) -> list[str]:
        return sorted(
            machine_name
            for machine_name in self._facts
            if self._planned_release(machine_name) != self.release_name
        )

    def _downgrade_remark(self, machine: str, old_name: str, new_name: str) -> str:
        """Return the words to add to a step that goes to an older release, or an empty string."""
        old, new = (self._find(machine, name) for name in (old_name, new_name))
        if old and new and (parts := regressions(old, new)):
            return f" (this downgrades {', and '.join(parts)})"
        # Equal versions do not show which build came first, but the cluster's history does.
        last = self._offer.upgrade if self._choice.rolls_back else self._servers.last_upgrade
        is_return = last is not None and (old_name, new_name) == (last["after"], last["before"])
        is_newer = bool(old and new and regressions(new, old))
        return " (this returns to the previous release)" if is_return and not is_newer else ""

    def _find(self, machine: str, release_name: str) -> Release | None:
        if release_name == self.release_name:
            return self._offer.release
        return self._facts[machine]["releases"].get(release_name) or self._servers.find(release_name)


def _takes_packages(facts: Facts) -> bool:
    """True unless the machine runs Amazon Linux, which cannot install Debian packages."""
    return not facts["system"].startswith("amzn")
