"""Inspects all machines of a cluster, and finds what would keep it from running."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from clientctl.tools.machines.describe.configuration import CLIENT_PORT, PEER_PORT, PROXY_PORT, listening_host
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.raftd_python.nginx import instances
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import inspection, renewer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.inspection import Attempt, Facts
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT
from clientctl.tools.members.cluster_status import Problem
from clientctl.tools.remedies import SETUP, Command
from raftd.shared.tls.identity import Role

CLOCK_SKEW_MAX_S: Final = 120
"""Well within the five minutes by which certificates are backdated."""
MEMORY_MIN_MIB: Final = 400
"""The memory that a machine with 512 MiB reports, after the kernel's share."""
MEMORY_FOR_UPDATES_MIB: Final = 850
"""The least memory that a machine with 1 GiB reports. With less, system updates may run out of memory on
every distribution except Debian."""
DISK_MIN_MIB: Final = 500
SYSTEMD_MIN: Final = 250
PROCESSORS: Final = ("x86_64", "aarch64")
THIS_COMPUTER: Final = "(this computer)"
_PORTS: Final = {Role.NODE: (CLIENT_PORT, PEER_PORT), Role.PROXY: (PROXY_PORT,)}
_USE_SUPPORTED_SYSTEM: Final = "use Debian 12 or later, Ubuntu 24.04 or later, or Amazon Linux 2023"
_GIVE_PRIVATE_ADDRESS: Final = (
    "give ",
    SETUP,
    " the machine's private address, and a public one only with --ssh",
)
_FIREWALL_ERRORS: Final = ("ECONNREFUSED", "ETIMEDOUT", "EHOSTUNREACH", "EPERM")


class _Path(NamedTuple):
    source: Machine
    target: Machine
    port: int


@dataclass
class Inspection:
    """What was found, by machine name. A machine with SSH is either in `facts` or in `unreachable`."""

    facts: dict[str, Facts] = field(default_factory=dict)
    renewals: dict[str, renewer.Part] = field(default_factory=dict)
    unreachable: dict[str, str] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    cut_off: set[str] = field(default_factory=set)
    """The nodes that have no working peer connection with any other node, in either direction."""
    misaddressed: set[str] = field(default_factory=set)
    """The machines that do not have the address on which they should listen."""

    def note_cannot_listen(self, name: str, attempt: Attempt) -> None:
        if attempt["error"] == "EADDRNOTAVAIL":
            self.misaddressed.add(name)
            self.problems.append(Problem(name, attempt["text"], _GIVE_PRIVATE_ADDRESS))
        else:
            self.problems.append(Problem(name, attempt["text"], "stop and disable that service"))


def server_unit(machine: Machine) -> str:
    """Return the service of a node or a proxy; nothing for a client machine."""
    return {Role.NODE: f"raftd@{machine.name}", Role.PROXY: "proxyd"}.get(machine.role, "")


def expected_units(machine: Machine, description: Description) -> list[str]:
    """Return the services that a machine should run, in the order of their start."""
    if machine.role is Role.PROXY and description.nginx:
        units = [*instances(description.nginx).values(), NGINX_UNIT]
    else:
        units = [] if machine.role is Role.CLIENT else [server_unit(machine)]
    return [*units, BACKUP_UNIT] if description.backup and machine.name == description.backup_on else units


def inspect(description: Description, logins: Logins, *, stands_in: bool) -> Inspection:
    """Inspect the machines that `logins` has opened. With `stands_in`, listen briefly on the ports of the
    servers that are not running, so that the paths to those ports can be tested too."""
    inspected = Inspection()
    skews_s: dict[str, float] = {}

    def look_at(machine: Machine) -> None:
        units = expected_units(machine, description)
        try:
            connection = logins.to(machine)
            facts: Facts = connection.call(inspection.facts, units=units)
            skews_s[machine.name] = _skew_s(time.time(), connection.call(inspection.now), time.time())
            if unit := server_unit(machine):
                is_stopped = {unit, NGINX_UNIT}.isdisjoint(facts["running"])
                ports = _PORTS[machine.role] if stands_in and is_stopped else ()
                for attempt in connection.call(inspection.listen, host=listening_host(machine), ports=ports):
                    inspected.note_cannot_listen(machine.name, attempt)
            inspected.renewals[machine.name] = connection.call(renewer.part)
            inspected.facts[machine.name] = facts
        except Refused as refused:
            inspected.unreachable[machine.name] = str(refused)

    def release(machine: Machine) -> None:
        with suppress(Refused):  # the next request fails too
            logins.to(machine).call(inspection.release)

    logins.each(look_at, [machine for machine in description.machines if machine.ssh])
    reached = [machine for machine in description.machines if machine.name in inspected.facts]
    _try_paths(_needed_paths(description, reached, inspected), logins, inspected)
    logins.each(release, reached)
    inspected.problems += _clock_problems(skews_s)
    return inspected


def unfitness(machine: Machine, facts: Facts) -> Iterator[Problem]:
    """Yield why raftd cannot be installed on a machine."""
    name, system = machine.name, facts["system"]
    if facts["processor"] not in PROCESSORS:
        yield Problem(name, f"its processor is {facts['processor']}", "use x86-64 or ARM64")
    if facts["systemd"] < SYSTEMD_MIN:
        defect = (
            f"has systemd {facts['systemd']}, not {SYSTEMD_MIN}"
            if facts["systemd"]
            else "does not run systemd"
        )
        yield Problem(name, f"{system} {defect}", _USE_SUPPORTED_SYSTEM)
    if facts["memory_mib"] < MEMORY_MIN_MIB:
        yield Problem(
            name, f"it has {facts['memory_mib']} MiB of memory", "use a machine with 512 MiB or more"
        )
    if facts["disk_mib"] < DISK_MIN_MIB:
        problem = f"it has {facts['disk_mib']} MiB free for /opt and /var, and needs {DISK_MIN_MIB}"
        yield Problem(name, problem, "delete files, or enlarge the volume")


def lacks_memory_for_updates(facts: Facts) -> bool:
    """True if an update of the system may run out of memory. raftd itself fits, so that is no reason
    to refuse the machine."""
    is_small = facts["memory_mib"] + facts["swap_mib"] < MEMORY_FOR_UPDATES_MIB
    return is_small and not facts["system"].startswith("debian")


def shared_destinations(machines: Sequence[Machine]) -> Iterator[Problem]:
    """Yield a problem for each machine whose SSH destination is shared with another machine, because one host
    would get both folders."""
    for machine in machines:
        others = [other.name for other in machines if other.ssh == machine.ssh and other != machine]
        if machine.ssh and others:
            problem = f"it shares the SSH address {machine.ssh} with {', '.join(others)}"
            yield Problem(
                machine.name,
                problem,
                ("give each machine its own address with ", Command("setup", "--ssh", "NAME=HOST")),
            )


def _skew_s(asked_at: float, machine_time: float, answered_at: float) -> float:
    """Return how far a machine's clock is certainly ahead of ours; negative if it is behind."""
    return max(0.0, machine_time - answered_at) + min(0.0, machine_time - asked_at)


def _clock_problems(skews_s: Mapping[str, float]) -> Iterator[Problem]:
    large_skews_s = {name: skew_s for name, skew_s in skews_s.items() if abs(skew_s) > CLOCK_SKEW_MAX_S}
    if (
        large_skews_s
        and len(large_skews_s) == len(skews_s)
        and max(large_skews_s.values()) - min(large_skews_s.values()) < CLOCK_SKEW_MAX_S
    ):
        problem = f"its clock is {_describe_skew(-max(large_skews_s.values()))} the machines' clocks"
        yield Problem(THIS_COMPUTER, problem, ("correct it, and run ", SETUP, " again"))
        return
    for name, skew_s in sorted(large_skews_s.items()):
        problem = f"its clock is {_describe_skew(skew_s)} this computer's, so certificates may look invalid"
        yield Problem(name, problem, "synchronize it, for example with `timedatectl set-ntp true`")


def _describe_skew(skew_s: float) -> str:
    return f"{abs(skew_s) / 60:.0f} minutes {'ahead of' if skew_s > 0 else 'behind'}"


def _needed_paths(description: Description, reached: Sequence[Machine], inspected: Inspection) -> list[_Path]:
    """Return the connections that must work between the machines. Each target also connects to its own port,
    which shows whether anything listens there."""
    paths = []
    for target in reached:
        if target.name in inspected.misaddressed:
            continue
        for source in reached:
            ports = list(_PORTS.get(target.role, ()))
            if source.role is not Role.NODE and PEER_PORT in ports:
                ports.remove(PEER_PORT)
            if source.role is Role.CLIENT and target.role is Role.NODE and description.of(Role.PROXY):
                ports.remove(CLIENT_PORT)
            if description.renew_on and source.name in (description.renew_on, target.name):
                ports.append(inspected.facts[target.name]["ssh_port"])
            paths += [_Path(source, target, port) for port in ports]
    return paths


def _try_paths(paths: Sequence[_Path], logins: Logins, inspected: Inspection) -> None:
    results: dict[_Path, Attempt] = {}

    def probe_from(source: Machine) -> None:
        source_paths = [path for path in paths if path.source == source]
        targets = [(path.target.hosts[0], path.port) for path in source_paths]
        with suppress(Refused):  # the next request fails too
            results.update(
                zip(source_paths, logins.to(source).call(inspection.probe, targets=targets), strict=True)
            )

    logins.each(probe_from, {path.source for path in paths})
    # The key is the machine to report, the target, the port, the error and its text.
    sources_by_failure: defaultdict[tuple[str, str, int, str, str], list[str]] = defaultdict(list)
    with_working_peer: set[str] = set()
    open_paths = {path for path, attempt in results.items() if not attempt["error"]}
    for path in paths:
        if path not in results or path.source == path.target:
            continue
        source, target = path.source.name, path.target.name
        error, text = results[path]["error"], results[path]["text"]
        is_down = error == "ECONNREFUSED" and path._replace(source=path.target) not in open_paths
        if error and not is_down:
            # If a new machine cannot reach a configured one, report the problem for the new machine.
            is_source_new = (
                inspected.facts[target]["is_configured"] and not inspected.facts[source]["is_configured"]
            )
            subject = source if is_source_new else target
            sources_by_failure[subject, target, path.port, error, text].append(source)
        elif path.port == PEER_PORT:
            with_working_peer |= {source, target}
    inspected.cut_off = {
        target for _, target, port, _, _ in sources_by_failure if port == PEER_PORT
    } - with_working_peer
    for (subject, target, port, error, text), names in sources_by_failure.items():
        problem = f"{', '.join(names)} cannot reach {target} on port {port} ({text})"
        is_blocked = error in _FIREWALL_ERRORS
        remedy = "allow it in the security group or firewall" if is_blocked else "check its address"
        inspected.problems.append(Problem(subject, problem, remedy))
