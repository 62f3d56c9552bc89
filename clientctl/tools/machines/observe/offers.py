"""Decides which release a delivery installs, from the operator's flags and from what the servers have."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.software import Software, read_software
from clientctl.tools.machines.observe.versions import regressions
from clientctl.tools.machines.system_python.inspection import Facts, Unit
from clientctl.tools.machines.system_python.releases import Release, Upgrade
from clientctl.tools.members.survey import Problem
from clientctl.tools.remedies import Command
from raftd.shared.tls.identity import Role

_NAME_IT: Final = "run `clientctl deliver --upgrade --software PATH` with the release that you want"


class Choice(NamedTuple):
    """What to install, and where."""

    source: Path | None = None
    """A checkout, an archive or a package; by default this program's own checkout."""
    upgrades: bool = False
    is_pure: bool | None = None
    """Whether to skip compiling; None for the same as last time."""
    rolls_back: bool = False

    @property
    def replaces(self) -> bool:
        """True if machines that have another release get this one too."""
        return self.upgrades or self.rolls_back


class Offer(NamedTuple):
    """The release for the machines that need one."""

    release: Release | None = None
    software: Software | None = None
    """None if the release comes from the servers."""
    upgrade: Upgrade | None = None
    """The record that a machine gets with the release."""
    obstacle: str = ""
    """Why there is no release, although one is needed."""


class Servers:
    """The releases of a cluster's nodes and proxies. `facts` lists the nodes first, so that a release is
    copied from a machine that the cluster has to trust anyway. Client machines are never a source."""

    def __init__(self, machines: Sequence[Machine], facts: Mapping[str, Facts]) -> None:
        names = [
            machine.name for role in (Role.NODE, Role.PROXY) for machine in machines if machine.role is role
        ]
        self.facts = {name: facts[name] for name in names if name in facts}

    def prevailing(self, but: str = "") -> str:
        """Return the release that most servers run, or would run if they were started."""
        in_use = (name for own in self.facts.values() for name in running_on(own) or [own["release"]])
        return _commonest(name for name in in_use if name != but)

    def find(self, name: str) -> Release | None:
        return next((own["releases"][name] for own in self.facts.values() if name in own["releases"]), None)

    @property
    def last_upgrade(self) -> Upgrade | None:
        """None if there has been none, or if a release was installed by other means since."""
        last = max(self._records(), key=lambda record: record["number"], default=None)
        return last if last and self._in_use() <= {last["before"], last["after"]} else None

    def was_missed_by(self, client: Facts) -> bool:
        """True if a client machine has another release because it was off for an upgrade or a rollback."""
        last, own = self.last_upgrade, client["last_upgrade"]
        is_different = client["release"] not in ("", self.prevailing())
        return is_different and last is not None and (own["number"] if own else 0) < last["number"]

    def upgrade_to(self, name: str) -> Upgrade:
        """Return the record of an upgrade. One that is resumed keeps the release from which it began."""
        last = self.last_upgrade
        before = last["before"] if last and last["after"] == name else self.prevailing(but=name)
        return self._next_record(before, name)

    def rollback(self) -> Upgrade:
        """Return the record of a rollback, whose `before` is empty if no previous release is known."""
        if (last := self.last_upgrade) and last["before"]:
            return self._next_record(last["before"], last["after"])
        # The upgrade was made by apt, install.sh or an earlier `deliver`, which all keep one more release.
        moves = Counter(filter(None, map(_last_upgrade_of, self.facts.values())))
        in_use = self._in_use()
        for (before, after), _ in moves.most_common():
            # If the servers differ, the upgrade to undo is the one that only some of them have had.
            if len(in_use) == 1 or before in in_use:
                return self._next_record(before, after)
        return self._next_record("", "")

    def _in_use(self) -> set[str]:
        return {name for own in self.facts.values() for name in (own["release"], *running_on(own))} - {""}

    def _records(self) -> list[Upgrade]:
        return [own["last_upgrade"] for own in self.facts.values() if own["last_upgrade"]]

    def _next_record(self, before: str, after: str) -> Upgrade:
        number = 1 + max((record["number"] for record in self._records()), default=0)
        return Upgrade(before=before, after=after, number=number)


def running_on(facts: Facts) -> list[str]:
    """Return the releases that a machine's services run."""
    return list(dict.fromkeys(unit["release"] for unit in facts["units"].values() if unit["release"]))


def unfinished_upgrade(machine: str, installed: str, units: Mapping[str, Unit]) -> Problem | None:
    """Return the problem of a machine whose services run another release than the installed one."""
    running = sorted({unit["release"] for unit in units.values()} - {"", installed})
    if not (installed and running):
        return None
    problem = (
        f"an upgrade or rollback is unfinished: it is running release {', '.join(running)}, but {installed} "
        "is installed, and the next restart will switch to it"
    )
    upgrade, rollback = (Command("deliver", flag) for flag in ("--upgrade", "--rollback"))
    return Problem(machine, problem, ("repeat the interrupted ", upgrade, ", or run ", rollback))


def offer_for(choice: Choice, servers: Servers, *, has_new_machines: bool) -> Offer:
    """Unless the operator has chosen a release, offer the one that most servers run. Raises
    CertificatesRefused or OSError if the chosen software cannot be read."""
    if choice.rolls_back:
        return _previous_release(servers)
    is_chosen = choice.upgrades or choice.source is not None
    if not is_chosen and ((release := servers.find(servers.prevailing())) or not has_new_machines):
        return Offer(release, upgrade=servers.last_upgrade)
    try:
        software = read_software(choice.source, is_pure=bool(choice.is_pure))
    except CertificatesRefused as refused:
        if is_chosen:
            raise
        return Offer(obstacle=str(refused))
    upgrade = servers.upgrade_to(software.release["name"]) if choice.upgrades else servers.last_upgrade
    return Offer(software.release, software, upgrade)


def _previous_release(servers: Servers) -> Offer:
    record = servers.rollback()
    if release := servers.find(record["before"]):
        return Offer(release, upgrade=record)
    previous = f"the previous release, {record['before']}" if record["before"] else "a previous release"
    return Offer(obstacle=f"no server has {previous}; {_NAME_IT}")


def _last_upgrade_of(facts: Facts) -> tuple[str, str] | None:
    """Return a machine's previous and installed release, unless it has none, or went to an older one."""
    releases, after = facts["releases"], facts["release"]
    before = next((name for name in (*running_on(facts), *releases) if name != after), "")
    if before not in releases or after not in releases or regressions(releases[before], releases[after]):
        return None
    return before, after


def _commonest(names: Iterable[str]) -> str:
    return next((name for name, _ in Counter(filter(None, names)).most_common(1)), "")
