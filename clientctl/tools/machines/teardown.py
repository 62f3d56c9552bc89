"""Uninstalls a cluster from its machines. Like a delivery, it observes, plans and applies, and can be
repeated."""

from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum, auto
from functools import partial
from typing import Any, NamedTuple

from clientctl.tools.machines.apply.installation import STEP_TIMEOUT_S, remove_remains
from clientctl.tools.machines.describe.manifests import explain_conflicts
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe import claims
from clientctl.tools.machines.plan.steps import Plan, Step
from clientctl.tools.machines.raftd_python.settings_files import backup_url
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import removal
from clientctl.tools.machines.system_python.claim import Claim
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.removal import Inventory
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT
from raftd.shared.tls.identity import Role


class Phase(IntEnum):
    END_RENEWAL = auto()
    STOP_BACKUP = auto()
    """The uploader is stopped first, while the nodes still serve it."""
    STOP = auto()
    UNINSTALL = auto()
    DELETE_DATA = auto()
    DELETE_BACKUP = auto()
    DELETE_SETTINGS = auto()
    RELEASE_CLAIM = auto()
    """Deletes the machine's *claim*, the record of which cluster it belongs to. This is last, so that a
    repeated teardown still recognizes the machine."""


class Deletions(NamedTuple):
    data: bool = False
    backup: bool = False


def plan_teardown(
    inventories: Mapping[str, Inventory], failures: Mapping[str, str], conflict: str, deletions: Deletions
) -> Plan:
    """Return the plan. `inventories` has each machine that was inspected, and `failures` the error of each
    machine that could not be."""
    if conflict:
        remedy = (
            "Use the directory that the last delivery was made from; if it is lost, first run `clientctl "
            "deliver --take-over`"
        )
        return Plan(
            problems=list(failures.items()), refusal=f"nothing was changed, because {conflict}. {remedy}"
        )
    steps = [
        Step(phase, name, text, is_final=True)
        for name, inventory in inventories.items()
        for phase, text in _steps_for(inventory, deletions)
    ]
    return Plan(
        sorted(steps, key=lambda step: step.phase.value),
        problems=list(failures.items()),
        excluded=frozenset(failures),
    )


def _steps_for(inventory: Inventory, deletions: Deletions) -> Iterator[tuple[Phase, str]]:
    if inventory["has_renewal"]:
        yield Phase.END_RENEWAL, "stop renewing certificates, and delete the keys used for that"
    if BACKUP_UNIT in inventory["services"]:
        yield Phase.STOP_BACKUP, f"stop {BACKUP_UNIT}"
    if servers := _server_units(inventory):
        yield Phase.STOP, f"stop {', '.join(servers)}"
    if inventory["has_programs"]:
        yield Phase.UNINSTALL, "uninstall raftd"
    if inventory["data"] and deletions.data:
        yield Phase.DELETE_DATA, f"delete the data in {', '.join(inventory['data'])}"
    if inventory["backup"] and deletions.backup:
        yield Phase.DELETE_BACKUP, f"delete the backup in {inventory['backup'][0].rpartition('/')[0]}"
    if inventory["settings"]:
        yield Phase.DELETE_SETTINGS, "delete its keys and settings"
    # Keep the claim as long as data or a backup remains on the machine.
    if (deletions.data or not inventory["data"]) and (deletions.backup or not inventory["backup"]):
        yield Phase.RELEASE_CLAIM, "release it for other clusters"


def _server_units(inventory: Inventory) -> list[str]:
    return [unit for unit in inventory["services"] if unit != BACKUP_UNIT]


class Teardown:
    """The constructor locks and observes the machines, and computes `plan`. Only `apply` changes them. Both
    may raise CertificatesRefused or OSError."""

    def __init__(
        self,
        folders: MachineFolders,
        logins: Logins,
        wait_s: float,
        progress: Callable[[str], None],
        deletions: Deletions,
    ) -> None:
        self._folders = folders
        self._logins = logins
        self._deletions = deletions
        self._description = description = folders.in_service()
        # Include the machines that were retired from the cluster, whose certificates are revoked.
        self._machines = [*description.machines, *(machine for machine in folders.revoked() if machine.ssh)]
        progress("checking the machines")
        logins.open(self._machines)
        claims.lock(self._machines, logins, folders.certificates.directory, wait_s, progress)
        claimed, failures = claims.read(self._machines, logins)
        self._inventories: dict[str, Inventory] = {}
        for machine in self._machines:
            try:
                self._take_inventory(machine, claimed.get(machine.name))
            except Refused as refused:
                failures[machine.name] = str(refused)
        conflict = explain_conflicts(claimed, folders.manifest(), folders.certificates.ca_bundle())
        self.plan = plan_teardown(self._inventories, failures, conflict, deletions)
        self.outcomes = self.plan.begin([machine.name for machine in self._machines])

    def apply(self) -> None:
        # Include machines without steps: an interrupted first installation leaves only temporary files.
        reached = [machine for machine in self._machines if machine.name not in self.outcomes.dropped]
        remove_remains(reached, self._logins, self.outcomes)
        for phase in Phase:
            names = set(self.plan.names_in(phase)) - self.outcomes.dropped
            self._logins.each(
                partial(self._run, phase), [machine for machine in self._machines if machine.name in names]
            )
        for outcome in self.outcomes.by_name.values():
            # The summary is shown only for a machine that has neither changes nor failures.
            outcome.summary = "nothing to remove"
        nodes = {node.name for node in self._description.of(Role.NODE)}
        if (
            self._deletions.data
            and nodes & self._inventories.keys()
            and nodes.isdisjoint(self.outcomes.dropped)
        ):
            # The data of all nodes is gone, so the next delivery must bootstrap a new cluster.
            self._folders.unmark_bootstrapped()

    def leftovers(self) -> Iterator[str]:
        """Yield a line for each place that still has something of the cluster."""
        for machine in self._machines:
            if machine.name in self.plan.excluded:
                continue
            with self.outcomes.catching(machine.name):
                leftovers = self._logins.to(machine).call(removal.leftovers, backup=self._backup_on(machine))
                yield f"{machine.name}: {', '.join(leftovers)}"
        yield from (f"{name}: everything" for name in sorted(self.plan.excluded))
        for machine in self._folders.revoked():
            if not machine.ssh:
                yield f"{machine.name}: what remained at {machine.hosts[0]} when it was retired"
        urls = {
            self._description.backup,
            *(backup_url(inventory["backup_settings"]) for inventory in self._inventories.values()),
        }
        for url in sorted(urls - {"", *map(self._backup_on, self._machines)}):
            yield f"the backup in {url}"
        yield f"this computer: {self._folders.certificates.directory}, which contains the CA keys"

    def _take_inventory(self, machine: Machine, claim: Claim | None) -> None:
        """Skip a machine that no cluster has claimed. Raises Refused."""
        if not machine.ssh:
            raise Refused(
                "it has no SSH address; remove the package there, or run `sudo deploy/install.sh "
                "--uninstall` in a checkout"
            )
        if claim is None or not (claim["ca_bundle"] or claim["manifest"]):
            return
        if claim["identity"] not in ("", self._description.identity_of(machine)):
            raise Refused(f"this machine is {claim['identity']}; correct the address")
        self._inventories[machine.name] = self._logins.to(machine).call(
            removal.inventory, name=machine.name, backup=self._backup_on(machine)
        )

    def _backup_on(self, machine: Machine) -> str:
        """Return the directory of the backup, if it is on this machine."""
        url = self._description.backup
        return url if url.startswith("/") and machine.name == self._description.backup_on else ""

    def _run(self, phase: Phase, machine: Machine) -> None:
        inventory = self._inventories[machine.name]
        calls: dict[Phase, tuple[Callable[..., None], dict[str, Any], str]] = {
            Phase.END_RENEWAL: (removal.end_renewal, {}, "stopped renewing certificates"),
            Phase.STOP_BACKUP: (removal.stop, {"services": [BACKUP_UNIT]}, f"stopped {BACKUP_UNIT}"),
            Phase.STOP: (
                removal.stop,
                {"services": _server_units(inventory)},
                f"stopped {', '.join(_server_units(inventory))}",
            ),
            Phase.UNINSTALL: (removal.uninstall, {}, "uninstalled raftd"),
            Phase.DELETE_DATA: (removal.delete, {"paths": inventory["data"]}, "deleted its data"),
            Phase.DELETE_BACKUP: (removal.delete, {"paths": inventory["backup"]}, "deleted the backup"),
            Phase.DELETE_SETTINGS: (
                removal.delete,
                {"paths": inventory["settings"]},
                "deleted its keys and settings",
            ),
            Phase.RELEASE_CLAIM: (removal.delete, {"paths": inventory["claim"]}, "released"),
        }
        function, arguments, change = calls[phase]
        with self.outcomes.catching(machine.name):
            self._logins.to(machine).call(function, timeout_s=STEP_TIMEOUT_S, **arguments)
            self.outcomes.note(machine.name, change)
