"""The part of `clientctl doctor` that looks at machines: why a service does not run, and what would stop a
healthy cluster after a reboot or within a month."""

import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.certificates.issuing import CertificateDirectory
from clientctl.tools.machines.checks import THIS_COMPUTER, Inspection, inspect, server_unit
from clientctl.tools.machines.description import Description, DescriptionFile
from clientctl.tools.machines.operator_client import operator_client, refresh_operator
from clientctl.tools.machines.preparation import MachineFolders
from clientctl.tools.machines.raftd_python.receiver import unit_of
from clientctl.tools.machines.ssh.logins import logins
from clientctl.tools.machines.system_python import inspection, renewer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.inspection import RENEWAL_UNIT, Renewal, Unit
from clientctl.tools.members.survey import Problem, Survey
from raftd.shared.tls.identity import Role

MONTH: Final = timedelta(days=31)
_DELIVER: Final = "run `clientctl deliver`"


def examine(
    directory: Path, survey: Callable[[Administration], Awaitable[Survey]], progress: Callable[[str], None]
) -> Survey:
    """Call `survey` for the cluster of a directory over SSH, with the problems of its machines. Raises
    CertificatesRefused, OSError, or ValueError for an invalid key."""
    certificates, description = CertificateDirectory(directory), DescriptionFile(directory).description()
    folders = MachineFolders(certificates, description, description.certificate_days)
    refresh_operator(certificates)
    with logins(description.ssh_key, progress) as made:
        made.open(description.machines)
        inspected = inspect(description, made, stands_in=False)
        found = trio.run(survey, operator_client(folders, made))
    found.machine_problems = list(_of_machines(description, certificates, inspected))
    found.running = {
        node.name
        for node in description.of(Role.NODE)
        if node.name in inspected.facts
        and inspected.facts[node.name]["units"][server_unit(node)]["state"] == "active"
    }
    return found


def examine_this_machine() -> Iterator[Problem]:
    """Yield the problems of the services that a delivery has configured here."""
    with suppress(OSError, Refused):  # there are none, or systemd does not answer this user
        files = os.listdir("/etc/raftd/delivered")
        units = {unit: inspection.state_of(unit) for unit in sorted(filter(None, map(unit_of, files)))}
        yield from _of_units("this machine", units)
        yield from _of_renewal("this machine", inspection.renewal())


def _of_machines(
    description: Description, certificates: CertificateDirectory, found: Inspection
) -> Iterator[Problem]:
    servers = {it.name for it in description.machines if it.ssh and it.role is not Role.CLIENT}
    if servers and servers <= found.unreachable.keys():
        problem = (
            "has no server that SSH reaches; if its ports are closed to this computer, it only seems down"
        )
        yield Problem("cluster", problem, "correct SSH before you act on any other line")
    for name, reason in sorted(found.unreachable.items()):
        yield Problem(name, f"cannot be checked by SSH ({reason})", "correct that, or deliveries fail too")
    yield from found.problems
    for name, facts in sorted(found.facts.items()):
        if not (facts["is_installed"] and facts["is_configured"]):
            yield Problem(name, "has not been set up", _DELIVER)
            continue
        yield from _of_units(name, facts["units"])
        if name == description.renew_on and facts["renewal"]["directory"] != str(renewer.DIRECTORY):
            yield Problem(name, "does not renew the certificates", _DELIVER)
        else:
            yield from _of_renewal(name, facts["renewal"])
    if description.renew_on:
        return
    own = inspection.renewal()
    if own["directory"] and Path(own["directory"]).resolve() == certificates.directory.resolve():
        yield from _of_renewal(THIS_COMPUTER, own)
    elif not any(facts["renewal"]["directory"] for facts in found.facts.values()):
        yield from _of_lifetimes(description, certificates)


def _of_units(name: str, units: Mapping[str, Unit]) -> Iterator[Problem]:
    for unit, found in units.items():
        if found["last_words"]:
            yield Problem(name, f"{unit} has failed: {found['last_words']}", "correct that, and start it")
        if found["state"] and not found["is_enabled"]:
            yield Problem(name, f"{unit} is not enabled, so a reboot ends it", _DELIVER)


def _of_renewal(name: str, renewal: Renewal) -> Iterator[Problem]:
    if renewal["failure"]:
        remedy = f"correct that, and run `systemctl start {RENEWAL_UNIT}` there"
        yield Problem(name, f"its last renewal of the certificates has failed ({renewal['failure']})", remedy)


def _of_lifetimes(description: Description, certificates: CertificateDirectory) -> Iterator[Problem]:
    delivered = {machine.name for machine in description.machines if machine.ssh}
    ends = [end for name, _, _, end, _ in certificates.show() if name in delivered]
    if ends and min(ends) < datetime.now(UTC) + MONTH:
        problem = f"stops on {min(ends):%Y-%m-%d}, because nothing renews its certificates"
        remedy = (
            "run `clientctl setup` with --renew-on NAME or --lifetime 1825d, and then `clientctl deliver`"
        )
        yield Problem("cluster", problem, remedy)
