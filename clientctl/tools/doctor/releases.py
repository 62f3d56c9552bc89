"""The part of `clientctl doctor` that compares the releases which machines have installed and are running."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.observe.offers import Servers, running_on, unfinished_upgrade
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.members.cluster_status import ClusterStatus, Problem
from clientctl.tools.remedies import DELIVER, Command
from raftd.shared.tls.identity import Role


def summary_of_releases(facts: Mapping[str, Facts]) -> str:
    """Return a sentence for the installed releases and one for the running ones, each after a space."""
    installed = _describe_by_release({name: [machine["release"]] for name, machine in facts.items()})
    running = _describe_by_release({name: running_on(machine) for name, machine in facts.items()})
    return "".join(
        f" {label}: {text}." for label, text in (("Installed", installed), ("Running", running)) if text
    )


def problems_of_releases(
    description: Description, facts: Mapping[str, Facts], status: ClusterStatus
) -> Iterator[Problem]:
    upgrade_problems = (
        unfinished_upgrade(name, machine["release"], machine["units"], machine["last_upgrade"])
        for name, machine in sorted(facts.items())
    )
    yield from (unfinished := list(filter(None, upgrade_problems)))
    servers = Servers(description.machines, facts)
    installed = {name: [machine["release"]] for name, machine in servers.facts.items() if machine["release"]}
    # If the servers report different releases, `doctor.cluster` says so already. But their reports
    # distinguish releases only by our code, not by the Python or the libraries, so compare the installed
    # releases too.
    is_reported = len({report.release for _, report in status.servers()}) > 1
    if len({release for (release,) in installed.values()}) > 1 and not (unfinished or is_reported):
        upgrade, rollback = (Command("deliver", flag) for flag in ("--upgrade", "--rollback"))
        remedy = ("run ", upgrade, " or ", rollback) if servers.last_upgrade else ("run ", upgrade)
        yield Problem("cluster", f"has different releases ({_describe_by_release(installed)})", remedy)
    for client in description.of(Role.CLIENT):
        if client.name in facts and servers.was_missed_by(facts[client.name]):
            problem = f"missed an upgrade or rollback, and still has release {facts[client.name]['release']}"
            yield Problem(client.name, problem, ("run ", DELIVER))


def _describe_by_release(releases: Mapping[str, list[str]]) -> str:
    machines: defaultdict[str, list[str]] = defaultdict(list)
    for name, machine_releases in sorted(releases.items()):
        for release in filter(None, machine_releases):
            machines[release].append(name)
    return "; ".join(f"{release} on {', '.join(names)}" for release, names in sorted(machines.items()))
