"""Decides which release a delivery installs, from the operator's flags and from what the servers have."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe import attempts
from clientctl.tools.machines.observe.software import Software, read_software
from clientctl.tools.machines.system_python.inspection import Facts, Unit
from clientctl.tools.machines.system_python.releases import Release, Upgrade
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT
from clientctl.tools.members.cluster_status import Problem
from clientctl.tools.remedies import Command
from raftd.shared.tls.identity import Role

_NAME_THE_RELEASE: Final = "run `clientctl deliver --upgrade --software PATH` with the release that you want"
_FINISH_BY_HAND: Final = (
    "run `sudo /opt/raftd/venv/share/raftd/rolling-restart.sh && sudo systemctl try-restart raftd-backup` "
    "there, or install the running release again"
)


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
    blocker: str = ""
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
        """Return the release that most servers run, or would run if they were started. `but` is not
        counted."""
        in_use = (
            name
            for server_facts in self.facts.values()
            for name in running_on(server_facts) or [server_facts["release"]]
        )
        return _commonest(name for name in in_use if name != but)

    def find(self, name: str) -> Release | None:
        for server_facts in self.facts.values():
            if name in server_facts["releases"]:
                return server_facts["releases"][name]
        return None

    def in_use(self) -> set[str]:
        """Return the releases that any server runs or has installed."""
        return {
            name
            for server_facts in self.facts.values()
            for name in (server_facts["release"], *running_on(server_facts))
        } - {""}

    @property
    def number(self) -> int:
        """The number of the last upgrade or rollback; 0 if there has been none."""
        return max((record["number"] for record in self._upgrade_records()), default=0)

    @property
    def last_upgrade(self) -> Upgrade | None:
        """The record of the last upgrade; None if there has been none, or if a release was installed by other
        means since."""
        last = max(self._upgrade_records(), key=lambda record: record["number"], default=None)
        return last if last and self.in_use() <= releases_in(last) else None

    def is_upgrading_to(self, name: str) -> bool:
        """True if the last upgrade was to this release, and not all servers run it."""
        last = self.last_upgrade
        return last is not None and last["after"] == name and self.in_use() != {name}

    def was_missed_by(self, client: Facts) -> bool:
        """True if a client machine has another release because it was off for an upgrade or a rollback."""
        last = self.last_upgrade
        client_record = client["last_upgrade"]
        client_number = client_record["number"] if client_record else 0
        is_different = client["release"] not in ("", self.prevailing())
        return is_different and last is not None and client_number < last["number"]

    def upgrade_to(self, name: str) -> Upgrade:
        """Return the record for an upgrade to the release `name`. If a server still runs the release from
        which the last upgrade began, that release remains the rollback target, because no later release has
        worked on all servers. An upgrade to the rollback target counts as a rollback."""
        last = self.last_upgrade
        number = self.number + 1
        if last is None or (last["after"] != name and last["before"] not in self._serving_releases()):
            before = self.prevailing(but=name)
        else:
            before = last["before"]
            if before == name:
                return {**last, "number": number}
        others = sorted(self.in_use() - {before, name})
        return Upgrade(before=before, after=name, number=number, others=others)

    def _serving_releases(self) -> set[str]:
        """Return the releases that the nodes and proxies run, or would run if they were started."""
        return {
            name
            for server_facts in self.facts.values()
            for name in serving(releases_by_unit(server_facts)) or [server_facts["release"]]
        } - {""}

    def _upgrade_records(self) -> list[Upgrade]:
        return [
            server_facts["last_upgrade"]
            for server_facts in self.facts.values()
            if server_facts["last_upgrade"]
        ]


def releases_in(record: Upgrade) -> set[str]:
    return {record["before"], record["after"], *record["others"]}


def running_on(facts: Facts) -> list[str]:
    """Return the releases that a machine's services run."""
    return list(dict.fromkeys(unit["release"] for unit in facts["units"].values() if unit["release"]))


def releases_by_unit(facts: Facts) -> dict[str, str]:
    return {unit: state["release"] for unit, state in facts["units"].items()}


def serving(releases: Mapping[str, str]) -> set[str]:
    """Given the release of each of a machine's units, return the releases that its node or proxyd run. The
    uploader is left out, because it does not show that a release works for servers."""
    return {release for unit, release in releases.items() if release and unit != BACKUP_UNIT}


def unfinished_upgrade(
    machine: str, installed: str, units: Mapping[str, Unit], record: Upgrade | None
) -> Problem | None:
    """Return the problem of a machine whose services run another release than the installed one. `record` is
    the machine's own."""
    running = sorted({unit["release"] for unit in units.values()} - {"", installed})
    if not (installed and running):
        return None
    problem = (
        f"an upgrade or rollback is unfinished: it is running release {', '.join(running)}, but {installed} "
        "is installed, and the next restart will switch to it"
    )
    if not (record and installed in releases_in(record)):  # `deliver` has not installed it
        return Problem(machine, problem, _FINISH_BY_HAND)
    upgrade, rollback = (Command("deliver", flag) for flag in ("--upgrade", "--rollback"))
    return Problem(machine, problem, ("repeat the interrupted ", upgrade, ", or run ", rollback))


def offer_for(choice: Choice, servers: Servers, directory: Path, *, has_new_machines: bool) -> Offer:
    """Unless the operator has chosen a release, offer the one that most servers run. Raises
    CertificatesRefused or OSError if the chosen software cannot be read."""
    if choice.rolls_back:
        return _previous_release(servers, directory)
    is_chosen = choice.upgrades or choice.source is not None
    if not is_chosen and ((release := servers.find(servers.prevailing())) or not has_new_machines):
        return Offer(release, upgrade=servers.last_upgrade)
    try:
        processor = _commonest(facts["processor"] for facts in servers.facts.values())
        software = read_software(choice.source, is_pure=bool(choice.is_pure), processor=processor)
    except CertificatesRefused as refused:
        if is_chosen:
            raise
        return Offer(blocker=str(refused))
    name = software.release["name"]
    changes_servers = choice.upgrades and servers.in_use() != {name}
    upgrade = servers.upgrade_to(name) if changes_servers else servers.last_upgrade
    return Offer(software.release, software, upgrade)


def _previous_release(servers: Servers, directory: Path) -> Offer:
    last = servers.last_upgrade
    if not (last and last["before"]):
        reason = "the servers did not get their release from `clientctl deliver --upgrade`"
        return Offer(blocker=f"there is nothing to roll back to: {reason}; {_NAME_THE_RELEASE}")
    if attempts.changed_no_server(directory, servers.number):
        return Offer(
            blocker="there is nothing to roll back: the last attempt to upgrade changed no server; to undo "
            f"the upgrade before it, delete {directory / attempts.FILE}, and run this again"
        )
    if not (release := servers.find(last["before"])):
        return Offer(blocker=f"no server has the previous release, {last['before']}; {_NAME_THE_RELEASE}")
    return Offer(release, upgrade={**last, "number": servers.number + 1})


def _commonest(names: Iterable[str]) -> str:
    return next((name for name, _ in Counter(filter(None, names)).most_common(1)), "")
