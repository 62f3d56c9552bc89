"""The part of `clientctl doctor` that looks at machines: why a service does not run, and what would stop a
healthy cluster after a reboot or within a month."""

import os
import shlex
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.certificates.issuing import CertificateDirectory
from clientctl.tools.doctor.releases import problems_of_releases, summary_of_releases
from clientctl.tools.machines.describe.configuration import client_url, proxy_url
from clientctl.tools.machines.describe.description import Description, DescriptionFile
from clientctl.tools.machines.describe.last_seen import LastSeen, is_open
from clientctl.tools.machines.describe.manifests import BACKUP, Manifest, explain_conflicts
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.observe import claims
from clientctl.tools.machines.observe.observation import Observation, read_volumes
from clientctl.tools.machines.observe.offers import unfinished_upgrade
from clientctl.tools.machines.observe.operator_client import operator_client, refresh_operator
from clientctl.tools.machines.observe.preflight import THIS_COMPUTER, Inspection, inspect, server_unit
from clientctl.tools.machines.raftd_python.folder import units_of
from clientctl.tools.machines.raftd_python.nginx import COUNT_FILE
from clientctl.tools.machines.ssh.command import SWITCH_ON
from clientctl.tools.machines.ssh.logins import logins
from clientctl.tools.machines.system_python import inspection, releases, renewer
from clientctl.tools.machines.system_python.claim import LAST_SEEN_PATH, MANIFEST_FILE
from clientctl.tools.machines.system_python.host import Refused, read_text
from clientctl.tools.machines.system_python.inspection import RENEWAL_UNIT, Renewal, Unit
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT
from clientctl.tools.members.cluster_status import ClusterStatus, Problem
from clientctl.tools.remedies import DELIVER, SETUP, Command
from raftd.shared.tls.identity import Role

MONTH: Final = timedelta(days=31)
_DELIVERED_DIRECTORY: Final = Path("/etc/raftd/delivered")
_RUN_DELIVER: Final = ("run ", DELIVER)


def examine(
    directory: Path,
    fetch_status: Callable[[Administration], Awaitable[ClusterStatus]],
    progress: Callable[[str], None],
) -> ClusterStatus:
    """Inspect the machines of a `setup` directory over SSH, and call `fetch_status` for their cluster. Return
    the status, with the machines' problems added. Raises CertificatesRefused, Refused, OSError, or ValueError
    for an invalid key."""
    certificates = CertificateDirectory(directory)
    description = DescriptionFile(directory).description()
    folders = MachineFolders(certificates, description, description.certificate_days)
    refresh_operator(certificates)
    with logins(description.ssh_key, progress) as connections:
        connections.open(description.machines)
        inspected = inspect(description, connections, stands_in=False)
        machine_claims, _ = claims.read(description.machines, connections)
        volumes = read_volumes(description, connections, inspected)
        status = trio.run(fetch_status, operator_client(folders, connections))
    status.switched_off = _switched_off(description, inspected, status)
    status.machine_summary = summary_of_releases(inspected.facts)
    problems = list(_unreachable_problems(description, inspected, status))
    problems += _machine_problems(description, certificates, inspected)
    problems += problems_of_releases(description, inspected.facts, status)
    problems += _auth_problems(folders.last_seen(machine_claims.values()), status)
    if unfinished := Observation(description, Manifest(), volumes=volumes).unfinished_restore:
        command = Command("restore", *shlex.split(unfinished["command"]))
        advice = ("unless it is still running, finish it with ", command, " before you fix anything else")
        problems.insert(0, Problem("cluster", "has an unfinished restore", advice))
    if conflict := explain_conflicts(machine_claims, folders.manifest(), certificates.ca_bundle()):
        remedy = "get the directory that was used for the last delivery before you fix anything else"
        problems.insert(0, Problem(THIS_COMPUTER, conflict, remedy))
    status.machine_problems = problems
    status.running = {
        node.name
        for node in description.of(Role.NODE)
        if node.name in inspected.facts
        and inspected.facts[node.name]["units"][server_unit(node)]["state"] == "active"
    }
    return status


def examine_this_machine() -> Iterator[Problem]:
    """Yield the problems of the services that a delivery has configured here."""
    with suppress(OSError, Refused):  # no such services, or systemd refuses this user
        files = dict.fromkeys(sorted(os.listdir(_DELIVERED_DIRECTORY)), "")
        files[COUNT_FILE] = read_text(_DELIVERED_DIRECTORY / COUNT_FILE) or "0"
        units = inspection.states_of(list(units_of(files).values()))
        yield from _unit_problems("this machine", units)
        link = inspection.CURRENT_RELEASE
        record = releases.upgrade_recorded_in(link.parent)
        if problem := unfinished_upgrade("this machine", link.resolve().name, units, record):
            yield problem
        yield from _renewal_problems("this machine", inspection.renewal())


def examine_protection(status: ClusterStatus) -> Iterator[Problem]:
    """Yield a problem if the cluster that this machine was delivered for has lost its authentication."""
    with suppress(OSError):
        recorded = LastSeen.of_texts([read_text(Path(LAST_SEEN_PATH)) or ""])
        yield from _auth_problems(recorded, status)


def is_set_up_without_backup(directory: Path | None) -> bool:
    """True if the description in this directory, or else the one that this machine runs, has no backup."""
    with suppress(OSError, CertificatesRefused):  # if that is unknown, expect a backup
        if directory is not None:
            return not DescriptionFile(directory).description().backup
        manifest = Manifest.parse(read_text(Path(MANIFEST_FILE)) or "")
        return bool(manifest.id) and BACKUP not in manifest.described
    return False


def _auth_problems(recorded: LastSeen, status: ClusterStatus) -> Iterator[Problem]:
    if recorded.requires_auth and is_open(status):
        problem = "no longer has authentication enabled, so any certificate can read and write all keys"
        enable, accept = (Command("deliver", flag) for flag in ("--enable-auth", "--without-auth"))
        yield Problem("cluster", problem, ("run ", enable, ", or ", accept, " to accept that"))


def _switched_off(description: Description, inspected: Inspection, status: ClusterStatus) -> dict[str, str]:
    """Return `ClusterStatus.switched_off`."""
    running = {member.name for member in status.members if status.is_running(member.id)}
    endpoints = {node.name: client_url(node) for node in description.of(Role.NODE)}
    endpoints |= {proxy.name: proxy_url(proxy) for proxy in description.of(Role.PROXY)}
    return {
        name: endpoints.get(name, "")
        for name, reason in inspected.unreachable.items()
        if SWITCH_ON in reason and name not in running and endpoints.get(name) not in status.proxies
    }


def _unreachable_problems(
    description: Description, inspected: Inspection, status: ClusterStatus
) -> Iterator[Problem]:
    servers = {
        machine.name for machine in description.machines if machine.ssh and machine.role is not Role.CLIENT
    }
    if servers and servers <= inspected.unreachable.keys():
        problem = (
            "has no server that is reachable over SSH; if its ports are closed to this computer, it may "
            "only appear to be down"
        )
        yield Problem("cluster", problem, "fix SSH access before you fix anything else")
    for name, reason in sorted(inspected.unreachable.items()):
        symptom, is_silent, remedy = reason.partition(f"; {SWITCH_ON}")
        if name in status.switched_off:
            yield Problem(name, f"does not answer ({symptom})", SWITCH_ON + remedy)
        elif is_silent:
            yield Problem(name, f"is running, but cannot be checked over SSH ({symptom})", remedy)
        else:
            yield Problem(
                name, f"cannot be checked over SSH ({reason})", "fix that, or deliveries will fail too"
            )


def _machine_problems(
    description: Description, certificates: CertificateDirectory, inspected: Inspection
) -> Iterator[Problem]:
    yield from inspected.problems
    for name, facts in sorted(inspected.facts.items()):
        if not (facts["is_installed"] and facts["is_configured"]):
            yield Problem(name, "has not been set up", _RUN_DELIVER)
            continue
        yield from _unit_problems(name, facts["units"])
        if facts["default_site"] and any(proxy.name == name for proxy in description.of(Role.PROXY)):
            yield _default_site_problem(name, facts["default_site"])
        if name == description.renew_on and facts["renewal"]["directory"] != str(renewer.DIRECTORY):
            yield Problem(name, "does not renew the certificates", _RUN_DELIVER)
        else:
            yield from _renewal_problems(name, facts["renewal"], inspected.unreachable)
    if description.renew_on:
        yield from _unrenewed_machine_problems(description, inspected)
        return
    local_renewal = inspection.renewal()
    if (
        local_renewal["directory"]
        and Path(local_renewal["directory"]).resolve() == certificates.directory.resolve()
    ):
        yield from _renewal_problems(THIS_COMPUTER, local_renewal, inspected.unreachable)
    elif not any(facts["renewal"]["directory"] for facts in inspected.facts.values()):
        yield from _expiry_problems(description, certificates)


def _default_site_problem(name: str, state: str) -> Problem:
    action = "listens on port 80" if state == inspection.LISTENING else "will open port 80 at the next reboot"
    remedy = (
        "run `sudo systemctl mask --now nginx` there or, if you use that site, rename "
        f"{inspection.DEFAULT_SITE}"
    )
    return Problem(name, f"NGINX's default site {action}, which raftd does not need", remedy)


def _unrenewed_machine_problems(description: Description, inspected: Inspection) -> Iterator[Problem]:
    renewer_name = description.renew_on
    if not (renewer_state := inspected.renewals.get(renewer_name)) or not renewer_state["key"]:
        return  # the renewing machine has its own problem, which is reported already
    for name, renewal in sorted(inspected.renewals.items()):
        if not inspected.facts[name]["is_configured"]:
            continue
        if name not in renewer_state["renewed"]:
            yield Problem(
                name,
                f"its certificates will expire, because {renewer_name} does not renew them",
                _RUN_DELIVER,
            )
        elif renewer_state["key"] not in renewal["accepted_keys"]:
            yield Problem(
                name,
                f"its certificates will expire, because {renewer_name} is not allowed to log in",
                _RUN_DELIVER,
            )


def _unit_problems(name: str, units: Mapping[str, Unit]) -> Iterator[Problem]:
    for unit, unit_state in units.items():
        if unit == "proxyd" and NGINX_UNIT in units:
            if unit_state["state"] in ("active", "activating"):
                activity = "runs" if unit_state["state"] == "active" else "keeps restarting"
                yield Problem(
                    name,
                    f"a standalone proxyd {activity}, although NGINX should be using its port",
                    _RUN_DELIVER,
                )
            continue
        if unit_state["failure"]:
            yield Problem(name, f"{unit} has failed: {unit_state['failure']}", "fix that, and start it")
        elif unit_state["state"] == "inactive" and unit.startswith(("proxyd@", NGINX_UNIT, BACKUP_UNIT)):
            # The cluster status would not show these. NGINX hides a stopped proxy, and a backup is reported
            # as old only after minutes.
            yield Problem(name, f"{unit} is not running", _RUN_DELIVER)
        if unit_state["state"] and not unit_state["is_enabled"]:
            yield Problem(name, f"{unit} is not enabled, so it will not start after a reboot", _RUN_DELIVER)


def _renewal_problems(name: str, renewal: Renewal, unreachable: Collection[str] = ()) -> Iterator[Problem]:
    """Yield a problem if the last certificate renewal has failed, unless the failure concerns only
    `unreachable` machines, which are reported separately."""
    failures = renewal["undelivered"] or {"": renewal["failure"]}
    if failure := next((text for machine, text in failures.items() if machine not in unreachable), ""):
        remedy = f"fix that, and run `sudo systemctl start {RENEWAL_UNIT}` there"
        yield Problem(name, f"its last certificate renewal failed ({failure})", remedy)


def _expiry_problems(description: Description, certificates: CertificateDirectory) -> Iterator[Problem]:
    delivered = {machine.name for machine in description.machines if machine.ssh}
    expiry_times = [expiry for name, _, _, expiry, _ in certificates.show() if name in delivered]
    if expiry_times and min(expiry_times) < datetime.now(UTC) + MONTH:
        problem = f"will stop on {min(expiry_times):%Y-%m-%d}, because nothing renews its certificates"
        remedy = ("run ", SETUP, " with --renew-on NAME or --lifetime 1825d, and then ", DELIVER)
        yield Problem("cluster", problem, remedy)
