"""Gathers everything that the plan of a delivery depends on. It changes nothing on any machine."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import trio

from clientctl.errors import KeyValueError
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.describe.manifests import Manifest
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.describe.renewal_files import files_to_renew
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe import claims
from clientctl.tools.machines.observe.offers import Choice, Offer, Servers, offer_for, running_on
from clientctl.tools.machines.observe.operator_client import operator_client
from clientctl.tools.machines.observe.preflight import Inspection, inspect
from clientctl.tools.machines.observe.versions import is_unsupported
from clientctl.tools.machines.raftd_python import contents
from clientctl.tools.machines.raftd_python.contents import DataContents
from clientctl.tools.machines.raftd_python.folder import read_folder, stray_files
from clientctl.tools.machines.raftd_python.receiver import Request
from clientctl.tools.machines.raftd_python.retention import BACKUP, Settings, retention_in
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import restorer
from clientctl.tools.machines.system_python.claim import Claim
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.releases import Release
from clientctl.tools.machines.system_python.renewer import digest_of
from clientctl.tools.members.cluster_status import ClusterStatus, fetch_cluster_status
from clientctl.tools.remedies import Command, Place
from clientctl.tools.users.changes import Accounts
from clientctl.tools.users.reconciliation import read_accounts
from raftd.shared.tls.identity import Role


@dataclass(frozen=True)
class Observation:
    """The state of the directory, the machines and the cluster, from which a plan is made. The mappings are
    by machine name."""

    # The directory
    description: Description
    manifest: Manifest
    ca_bundle: str = ""
    """In PEM."""
    is_bootstrapped: bool = False
    retiring: Sequence[Machine] = ()
    revoked: Sequence[Machine] = ()
    revoked_holders: Sequence[str] = ()
    """The names of those machines, and of the revoked people."""
    revoked_elsewhere: Sequence[str] = ()
    """The listed holders that another copy of the directory has revoked."""
    stray_files: Sequence[str] = ()
    retention: Mapping[str, Mapping[str, Settings]] = field(default_factory=dict)
    """The result of `retention_in` for each folder."""
    renewal_digest: str = ""
    """The digest of the files that the renewing machine should have."""
    software: Offer = field(default_factory=Offer)

    # The machines
    inspection: Inspection = field(default_factory=Inspection)
    claims: Mapping[str, Claim] = field(default_factory=dict)
    previews: Mapping[str, remote.Reply] = field(default_factory=dict)
    """What a delivery would change, for each machine that has raftd and is not installed under another
    identity."""

    cluster: ClusterStatus = field(default_factory=ClusterStatus)
    volumes: Mapping[str, restorer.Volume] = field(default_factory=dict)
    """The nodes' data volumes."""
    format_level: int = 0
    """The format level of the nodes' data. It is read only if the offered release could be too old for that
    data."""
    last_seen: LastSeen = field(default_factory=LastSeen)
    """The stored records, combined with what the servers report now."""
    accounts: Accounts | None = None
    """The cluster's users and roles; None if they could not be read."""

    # Only for a restore
    data: Mapping[str, DataContents] = field(default_factory=dict)
    """What the nodes' present, staged and earlier data directories hold, by their paths."""

    place: Place = field(default_factory=Place)

    def mention(self, command: str, *arguments: str) -> str:
        """Return a command for this cluster, in backquotes."""
        return self.place.format((Command(command, *arguments),))

    def coming_retention(self, name: str) -> Mapping[str, Settings]:
        """Return how much a machine's services will keep once it has its folder."""
        preview = self.previews.get(name)
        return (preview.coming_retention if preview else {}) or self.retention.get(name, {})

    @property
    def in_service(self) -> list[Machine]:
        return [*self.description.machines, *self.retiring]

    @property
    def servers(self) -> Servers:
        """The nodes and proxies, except machines that are installed for another cluster or under another
        name."""
        identity_of = self.description.identity_of
        own_machines = [
            machine
            for machine in self.in_service
            if machine.name in self.claims
            and self.claims[machine.name]["identity"] in ("", identity_of(machine))
        ]
        return Servers(own_machines, self.inspection.facts)

    @property
    def last_restore(self) -> restorer.Record | None:
        """The newest restore that has touched the cluster, as recorded by the node that has come furthest."""
        records = (record for volume in self.volumes.values() for record in volume["records"])
        begun = (record for record in records if record["stage"] > restorer.STAGED)
        return max(begun, key=lambda record: (record["id"], record["stage"]), default=None)

    @property
    def unfinished_restore(self) -> restorer.Record | None:
        last = self.last_restore
        return last if last and last["stage"] < restorer.DONE else None


def observe(folders: MachineFolders, logins: Logins, choice: Choice) -> Observation:
    """Look at the directory, at the machines that `logins` has opened, and at the cluster. Raises
    CertificatesRefused or OSError."""
    certificates = folders.certificates
    in_service = folders.in_service()
    directory = certificates.directory
    inspected = inspect(in_service, logins, stands_in=True)
    machine_claims, unreachable = claims.read(in_service.machines, logins)
    inspected.unreachable |= unreachable
    previews = {}

    def preview(machine: Machine) -> None:
        name = machine.name
        identity = in_service.identity_of(machine)
        facts = inspected.facts.get(name)
        cannot_tell = facts is not None and (not facts["is_installed"] or is_unsupported(facts["version"]))
        if name in machine_claims and machine_claims[name]["identity"] in ("", identity) and not cannot_tell:
            files = read_folder(directory / name)
            previews[name] = remote.ask(logins.to(machine), Request.PREVIEW, identity, files)

    logins.each(preview, in_service.machines)
    cluster = fetch_status_over_ssh(folders, logins) if machine_claims or not unreachable else ClusterStatus()
    running_backups = (LastSeen(backup=reply.retention.get(BACKUP, {})) for reply in previews.values())
    observation = Observation(
        folders.description,
        folders.manifest(),
        ca_bundle=certificates.ca_bundle(),
        is_bootstrapped=folders.is_bootstrapped,
        retiring=folders.retiring(),
        revoked=folders.revoked(),
        revoked_holders=[holder.name for holder in certificates.holders(revoked=True)],
        revoked_elsewhere=folders.revoked_elsewhere(),
        stray_files=[
            str(path) for machine in in_service.machines for path in stray_files(directory / machine.name)
        ],
        retention={
            machine.name: retention_in(read_folder(directory / machine.name))
            for machine in in_service.machines
        },
        renewal_digest=digest_of(files_to_renew(in_service, directory, inspected.facts)),
        inspection=inspected,
        claims=machine_claims,
        previews=previews,
        cluster=cluster,
        accounts=accounts_of(folders, logins) if cluster.leader else None,
        volumes=read_volumes(in_service, logins, inspected),
        last_seen=LastSeen.combined(
            [
                LastSeen.of_status(cluster),
                *running_backups,
                folders.last_seen(machine_claims[name] for name in previews),
            ]
        ),
    )
    has_new_machines = not all(facts["is_installed"] for facts in inspected.facts.values())
    observation = replace(
        observation,
        software=offer_for(choice, observation.servers, directory, has_new_machines=has_new_machines),
    )
    offered = observation.software.release
    return (
        replace(observation, format_level=format_level_for(offered, observation, logins))
        if offered
        else observation
    )


def format_level_for(
    wanted: Release, observation: Observation, logins: Logins, beside: Release | None = None
) -> int:
    """Return the format level of the nodes' data, or 0 if it cannot be too high for the `wanted` release.
    `beside` is a further release, which the nodes may have run since `observation` was observed."""

    def read(node: Machine) -> int:
        facts = observation.inspection.facts[node.name]
        in_use = filter(None, (beside, *map(facts["releases"].get, (facts["release"], *running_on(facts)))))
        if any(release["format_level"] > wanted["format_level"] for release in in_use):
            # A broken installation must not block the rollback. A node refuses newer data by itself.
            with suppress(Refused):
                path = restorer.present_data(node.name)
                return int(remote.call_installed(logins.to(node), contents.format_level, path))
        return 0

    nodes = [
        node for node in observation.description.of(Role.NODE) if node.name in observation.inspection.facts
    ]
    return max(logins.each(read, nodes), default=0)


def fetch_status_over_ssh(folders: MachineFolders, logins: Logins) -> ClusterStatus:
    # An invalid operator key must not block revocations. A later phase reports the invalid key.
    with suppress(ValueError):
        return trio.run(fetch_cluster_status, operator_client(folders, logins))
    return ClusterStatus()


def accounts_of(folders: MachineFolders, logins: Logins) -> Accounts | None:
    with suppress(KeyValueError):
        return trio.run(read_accounts, operator_client(folders, logins), folders.description.users)
    return None


def read_volumes(
    description: Description, logins: Logins, inspected: Inspection
) -> dict[str, restorer.Volume]:
    """Return the nodes' volumes by name. A node that does not answer is added to `found.unreachable`."""
    volumes = {}

    def read(node: Machine) -> None:
        try:
            volumes[node.name] = logins.to(node).call(restorer.volume, name=node.name)
        except Refused as refused:
            inspected.unreachable.setdefault(node.name, str(refused))

    logins.each(read, [node for node in description.of(Role.NODE) if node.ssh])
    return volumes
