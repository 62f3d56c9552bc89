"""Watches the services that a delivery has restarted, and returns to the previous release and settings if one
of them fails. The fallback never stops a running service, however slow that service is.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Final

from clientctl.tools.machines.apply.installation import STEP_TIMEOUT_S
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation, format_level_for
from clientctl.tools.machines.observe.offers import Choice, releases_by_unit, serving
from clientctl.tools.machines.plan.outcomes import CLUSTER, Outcomes
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer, releases, undoing
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT
from raftd.shared.tls.identity import Role

_TRY_AGAIN: Final = "fix the cause and run the same command again"


class Fallback:
    """Returns machines to their previous release or settings after a failure. `start` starts a machine's
    stopped services, and may raise Refused.

    `on_trial` is the release that an upgrade installs. It counts as untested until all servers run it. For a
    rollback, `on_trial` is empty, because that release has worked before.
    """

    def __init__(
        self,
        observation: Observation,
        choice: Choice,
        logins: Logins,
        outcomes: Outcomes,
        start: Callable[[Machine], object],
    ) -> None:
        self._observation = observation
        self._choice = choice
        self._facts = observation.inspection.facts
        self._logins = logins
        self._outcomes = outcomes
        self._start_services = start
        self._machines = [
            machine
            for machine in observation.description.machines
            if machine.name in self._facts and machine.name not in outcomes.dropped
        ]
        """The machines that were inspected, except those that the plan has excluded."""
        self._watched_invocations: defaultdict[Machine, dict[str, str]] = defaultdict(dict)
        """The systemd invocation id of each watched service, by machine and unit."""
        self._exited_units: defaultdict[Machine, set[str]] = defaultdict(set)
        self.on_trial = self._proven_release = ""
        record, offered = observation.software.upgrade, observation.software.release
        is_new = choice.upgrades and record is not None and record["number"] > observation.servers.number
        if is_new and record and offered and record["before"] not in ("", offered["name"]):
            self.on_trial, self._proven_release = offered["name"], record["before"]

    def watch(self, machine: Machine, started: Mapping[str, str]) -> None:
        """Watch the services in a `Reply.started`. A service without an invocation id has exited already."""
        for unit, invocation in started.items():
            if invocation:
                self._watched_invocations[machine][unit] = invocation
            else:
                self._exited_units[machine].add(unit)

    def trying(self, role: Role) -> list[Machine]:
        """Return the servers of this role that ran the release on trial already, or were started on it."""
        return [
            machine
            for machine in self._machines
            if self.on_trial
            and machine.role is role
            and (
                self.on_trial in serving(releases_by_unit(self._facts[machine.name]))
                or self._watched_invocations.get(machine, {}).keys() - {BACKUP_UNIT}
            )
        ]

    def note_failing_uploader(self, machine: Machine) -> None:
        """Record that the backup check has found the uploader failing. `failed` ignores the uploader, because
        a healthy one may exit once while the cluster starts."""
        was_running = BACKUP_UNIT in self._facts[machine.name]["running"]
        if was_running and BACKUP_UNIT in self._watched_invocations.get(machine, ()):
            self._exited_units[machine].add(BACKUP_UNIT)

    def failed(self) -> list[str]:
        """Look at the watched services, and return the machines on which one has exited."""
        for machine, started in list(self._watched_invocations.items()):
            ignored = {BACKUP_UNIT, *self._exited_units.get(machine, ())}
            if invocations := {unit: started[unit] for unit in started.keys() - ignored}:
                with self._outcomes.catching(machine.name):
                    causes = self._logins.to(machine).call(undoing.exits, invocations=invocations)
                    for unit, cause in causes.items():
                        self._exited_units[machine].add(unit)
                        self._outcomes.drop(machine.name, f"{unit} has exited since its start: {cause}")
        return sorted(machine.name for machine in self._exited_units)

    def run(self) -> None:
        """Return the machines to their former releases and settings, beginning with the machines whose
        services are down."""
        self.failed()
        failed_machines = [machine for machine in self._machines if machine in self._exited_units]
        blames_release = self._choice.replaces or any(
            self._former_release(machine, self._facts[machine.name]["release"]) for machine in failed_machines
        )
        for group in (
            failed_machines,
            [machine for machine in self._machines if machine not in failed_machines],
        ):
            self._logins.each(lambda machine: self._fall_back(machine, blames_release), group)
        self._outcomes.fail(CLUSTER, self._advice())

    def _fall_back(self, machine: Machine, blames_release: bool) -> None:
        name = machine.name
        exited = sorted(self._exited_units.get(machine, ()))
        try:
            connection = self._logins.to(machine)
            installed = connection.call(releases.installed_release)
            running = serving(connection.call(undoing.running_releases))
            keeps_release = not blames_release or (installed in running and not exited)
            former = "" if keeps_release else self._former_release(machine, installed)
            if exited or former not in running:
                self._check_format(machine, former)
            invocations = {unit: state["invocation"] for unit, state in self._facts[name]["units"].items()}
            if files := connection.call(undoing.restore_settings, invocations=invocations, exited=exited):
                self._outcomes.note(name, f"put back its former {', '.join(files)}")
            if former or files:
                self._switch(machine, former, exited)
        except Refused as refused:
            self._outcomes.drop(name, f"could not go back: {refused}")

    def _former_release(self, machine: Machine, installed: str) -> str:
        """Return the release that a machine's services ran before the installed one. If no service was
        running, prefer the last release that all servers ran, because an unfinished upgrade may have
        installed a broken release."""
        facts = self._facts[machine.name]
        units: Collection[str] = self._exited_units.get(machine) or facts["units"]
        candidates = [state["release"] for unit, state in facts["units"].items() if unit in units]
        if not any(candidates):
            candidates = [self._proven_release, facts["release"]]
        return next((name for name in candidates if name != installed and name in facts["releases"]), "")

    def _check_format(self, machine: Machine, former: str) -> None:
        if former and machine.role is Role.NODE:
            release, offered = (
                self._facts[machine.name]["releases"][former],
                self._observation.software.release,
            )
            level = format_level_for(release, self._observation, self._logins, beside=offered)
            if 0 < release["format_level"] < level:
                raise Refused(f"the data has format level {level}, which release {former} cannot read")

    def _switch(self, machine: Machine, former: str, exited: list[str]) -> None:
        connection = self._logins.to(machine)
        if exited:  # otherwise systemd could restart them in the middle of the switch
            connection.call(undoing.stop, units=exited)
        try:
            if former:
                upgrade = self._observation.software.upgrade
                connection.call(installer.switch, timeout_s=STEP_TIMEOUT_S, name=former, upgrade=upgrade)
                self._outcomes.note(machine.name, f"returned to release {former}")
        finally:
            if exited:
                self._start_services(machine)

    def _may_be_on(self, machine: Machine, release: str) -> bool:
        """True unless a machine says that it neither runs this release nor would start it."""
        try:
            connection = self._logins.to(machine)
            running = connection.call(undoing.running_releases).values()
            return release in (connection.call(releases.installed_release), *running)
        except Refused:
            return True

    def _advice(self) -> str:
        if not (release := self.on_trial):
            return f"the {'rollback' if self._choice.rolls_back else 'change'} has failed; {_TRY_AGAIN}"
        rollback = self._observation.mention("deliver", "--rollback")
        servers = (machine for machine in self._machines if machine.role is not Role.CLIENT)
        if still_on_release := ", ".join(
            machine.name for machine in servers if self._may_be_on(machine, release)
        ):
            return (
                f"the upgrade has failed, and {release} remains on {still_on_release}; "
                f"run {rollback}, or {_TRY_AGAIN}"
            )
        return f"the upgrade has failed, and no server is left on {release}; {_TRY_AGAIN}"
