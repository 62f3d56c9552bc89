"""Sets up the daily renewal of certificates on one machine, and lets it log in to the others."""

from collections.abc import Mapping, Sequence
from typing import Final

from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.plan.outcomes import Outcomes
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import renewer

FIRST_RENEWAL_TIMEOUT_S: Final = 10 * 60


def arrange(
    machines: Sequence[Machine],
    description: Description,
    files: Mapping[str, str],
    logins: Logins,
    outcomes: Outcomes,
) -> None:
    """Make the machine `renew_on` the only one that renews certificates, send it `files` (see
    `files_to_renew`), and authorize its SSH key on these machines."""
    renewing_machine = next(
        (machine for machine in description.machines if machine.name == description.renew_on), None
    )
    key = ""
    if renewing_machine is not None and renewing_machine.name not in outcomes.dropped:
        with outcomes.catching(renewing_machine.name):
            key = logins.to(renewing_machine).call(renewer.create_key)

    def prepare(machine: Machine) -> None:
        with outcomes.catching(machine.name):
            if machine != renewing_machine:
                _resign(machine, logins, outcomes)
            # If the renewing machine is unreachable, leave its present key authorized.
            if key or not description.renew_on:
                logins.to(machine).call(renewer.authorize, key=key)

    logins.each(prepare, machines)
    if renewing_machine is not None and renewing_machine in machines and key:
        with outcomes.catching(renewing_machine.name):
            call = logins.to(renewing_machine).call
            undelivered = call(renewer.take_over, timeout_s=FIRST_RENEWAL_TIMEOUT_S, files=files)
            if undelivered is not None:
                outcomes.note(renewing_machine.name, "renews the certificates daily, using the CA keys")
                _report(undelivered, renewing_machine, outcomes)


def _report(undelivered: Mapping[str, str], renewing_machine: Machine, outcomes: Outcomes) -> None:
    """Report a failure for each machine that the renewal has not reached, unless that machine has failed
    already."""
    for name in sorted(undelivered.keys() - outcomes.dropped):
        outcomes.fail(name, f"{renewing_machine.name} cannot renew its certificates ({undelivered[name]})")


def withdraw(machine: Machine, logins: Logins, outcomes: Outcomes) -> None:
    """Stop a retired machine from renewing certificates, and from accepting renewed ones. Raises Refused."""
    _resign(machine, logins, outcomes)
    logins.to(machine).call(renewer.authorize, key="")


def _resign(machine: Machine, logins: Logins, outcomes: Outcomes) -> None:
    if logins.to(machine).call(renewer.resign):
        outcomes.note(machine.name, "stopped renewing, and deleted the CA keys")
