"""Made-up observations of a cluster, for the rules that plan."""

from dataclasses import replace
from pathlib import Path

from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.describe.manifests import Manifest
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.observe.offers import Offer
from clientctl.tools.machines.observe.preflight import Inspection, expected_units
from clientctl.tools.machines.observe.software import Kind, Software
from clientctl.tools.machines.plan.planning import Options, plan_delivery
from clientctl.tools.machines.raftd_python.receiver import EMPTY, MEMBER
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.members.cluster_status import ClusterStatus
from raftd.shared.pb.table_pb2 import ServerReport
from raftd.shared.tls.identity import Role

NODES = ["n1", "n2", "n3"]
ROLES = {**dict.fromkeys(NODES, Role.NODE), "p1": Role.PROXY, "app": Role.CLIENT}
MACHINES = {name: Machine(name, role, (name,), name) for name, role in ROLES.items()}
DESCRIPTION = Description("test", list(MACHINES.values()), [], "/backup", "p1")
MANIFEST = Manifest("ours", {"alice": "a person"}).following([])
OLD = {"name": "1.1.0-old", "python": "3.15.1", "openssl": "3.5.9", "format_level": 10}
NEW = OLD | {"name": "1.2.0-new"}
FACTS = {
    "system": "debian 12",
    "processor": "aarch64",
    "systemd": 252,
    "release": OLD["name"],
    "last_upgrade": None,
}
FACTS |= {
    "memory_mib": 430,
    "swap_mib": 0,
    "disk_mib": 5000,
    "is_packaged": False,
    "has_nginx": False,
}
FACTS |= {"is_installed": True, "is_configured": True, "may_read_keys": True}
FACTS |= {"version": "", "host_keys": [], "enforces_selinux": False, "update_starts_nginx": False}
NEWER = Offer(NEW, Software(Path("checkout"), Kind.CHECKOUT, b"", NEW))


def stored(*releases, kept=""):
    return {release["name"]: release | {"is_compiled": True, "kept": kept} for release in releases}


def facts_of(machine):
    running = expected_units(machine, DESCRIPTION)
    units = {unit: {"release": OLD["name"], "invocation": "1", "is_enabled": True} for unit in running}
    return FACTS | {"running": running, "units": units, "releases": stored(OLD)}


def wipe(seen, name):
    """Make a machine a new one."""
    seen.inspection.facts[name] |= {
        "is_installed": False,
        "release": "",
        "releases": {},
        "last_upgrade": None,
    }
    for unit in seen.inspection.facts[name]["units"].values():
        unit["release"] = ""


def cluster_status(names, *, by_node=True):
    """The first member leads."""
    found, report = ClusterStatus(), ServerReport()
    for number, name in enumerate(names, 1):
        report.table.members.add(id=number, name=name, peer_urls=[f"https://{name}:2380"])
    report.table.member_id = report.table.leader = int(by_node)
    found.add("endpoint", [report])
    return found


def observed(state=MEMBER, **changes):
    """A running cluster that is up to date, with these changes."""
    facts = {name: facts_of(it) for name, it in MACHINES.items()}
    claim = {"manifest": MANIFEST.as_json(), "ca_bundle": "", "has_data": False}
    seen = Observation(
        DESCRIPTION,
        MANIFEST,
        is_bootstrapped=True,
        inspection=Inspection(facts),
        claims={name: claim | {"identity": f"{name} of test"} for name in MACHINES},
        previews={name: Reply(node=state if name in NODES else EMPTY) for name in MACHINES},
        cluster=cluster_status(NODES) if state == MEMBER else ClusterStatus(),
    )
    return replace(seen, **changes)


def plan(seen, **options):
    return plan_delivery(seen, Options(**options))
