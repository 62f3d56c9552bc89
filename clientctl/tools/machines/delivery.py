"""Makes the machines and the running cluster match the description: observe, plan, apply, verify.

Each run begins with what the machines and the cluster report, so running it again resumes it.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.machines.apply import renewal
from clientctl.tools.machines.apply.fallback import Fallback
from clientctl.tools.machines.apply.installation import STEP_TIMEOUT_S, Installation, remove_remains
from clientctl.tools.machines.describe import manifests
from clientctl.tools.machines.describe.configuration import peer_url
from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.describe.renewal_files import files_to_renew
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe import attempts, claims, observation
from clientctl.tools.machines.observe.operator_client import operator_client
from clientctl.tools.machines.observe.software import PURE_FILE
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import (
    ENABLE_AUTH,
    UNSEEN_USERS,
    Options,
    Phase,
    missing_initial_nodes,
    plan_delivery,
    revoked_elsewhere,
)
from clientctl.tools.machines.plan.steps import Plan
from clientctl.tools.machines.raftd_python.folder import read_folder
from clientctl.tools.machines.raftd_python.receiver import LEFT_ALONE, Request
from clientctl.tools.machines.raftd_python.retention import BACKUP
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import claim, installer
from clientctl.tools.machines.system_python.host import Refused, read_text
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT
from clientctl.tools.machines.verify import verification
from clientctl.tools.members.cluster_status import fetch_cluster_status
from clientctl.tools.members.reconciliation import expel, observe, reconcile, until_healthy
from clientctl.tools.members.steps import Action, Blocked, ClusterState, Step
from clientctl.tools.users import changes as users
from clientctl.tools.users.reconciliation import reconcile_users
from raftd.shared.tls.identity import Role

_NOTES_BY_ACTION: Final = {Action.ADD: "joined the cluster", Action.REMOVE: "removed from the cluster"}
_RESTARTS_ENDED_TEXT: Final = "nothing else was restarted, because {} has failed"
_DELIVER_BY_HAND_TEXT: Final = (
    "not delivered: copy its folder, and run /opt/raftd/venv/share/raftd/configure.sh FOLDER"
)

Phases = dict[Phase, Callable[[Sequence[Machine]], None]]


class Delivery:
    """The constructor locks and observes the machines, and computes `plan`. Only `apply` changes them.

    `wait_s` bounds each wait for the cluster, or for another delivery. `progress` gets a line whenever a slow
    step begins. Both calls may raise CertificatesRefused or OSError.
    """

    def __init__(
        self,
        folders: MachineFolders,
        logins: Logins,
        wait_s: float,
        progress: Callable[[str], None],
        options: Options,
    ) -> None:
        self._folders, self._description = folders, folders.description
        self._directory = folders.certificates.directory
        self._logins = logins
        self._wait_s = wait_s
        self._progress = progress
        if options.software.is_pure is None:
            was_pure = (self._directory / PURE_FILE).exists()
            options = options._replace(software=options.software._replace(is_pure=was_pure))
        self._options = options
        self._lineage_began_at = -math.inf
        """When this run bootstrapped or restored the cluster. A backup from before that time belongs to the
        previous cluster."""
        self._check_directory()
        machines = folders.in_service().machines
        progress("checking the machines")
        logins.open(machines)
        claims.lock(machines, logins, self._directory, wait_s, progress)
        self._observation = replace(
            observation.observe(folders, logins, options.software), place=options.place
        )
        self._record_attempt()
        self.plan = self._make_plan()
        self.outcomes = self.plan.begin([machine.name for machine in machines])
        self._stale_units: dict[str, Sequence[str]] = {
            machine.name: self._units_to_restart(machine) for machine in machines
        }
        """Each machine's services that need a restart, as of its last reply."""
        self._fallback = Fallback(
            self._observation, options.software, logins, self.outcomes, self._start_again
        )
        self._has_fallen_back = False
        self._is_restart_unconfirmed = False
        """True from a server's restart until that server is seen to serve."""

    def apply(self) -> None:
        """Run each phase of the plan for the machines that it names, except those that have failed."""
        phases = self._phases()
        choice = self._options.software
        self._record_observation()
        self._resume_attempt()
        remove_remains(self._remaining_machines(self._observation.in_service), self._logins, self.outcomes)
        for phase in sorted(phases):
            if (names := self.plan.names_in(phase)) and not self._should_skip(phase):
                known_machines = (*self._observation.in_service, *self._observation.revoked)
                try:
                    phases[phase]([machine for machine in known_machines if machine.name in names])
                except Blocked as blocked:
                    self.outcomes.drop(CLUSTER, self._logins.loss() or str(blocked))
                self._fall_back_if_failed(phase)
                if phase is Phase.INSTALL_SOFTWARE and self._has_fallen_back:
                    return
        if choice.replaces and not (self._has_fallen_back or CLUSTER in self.outcomes.dropped):
            self._record_whether_pure()
        self._record_last_seen()
        self._conclude()

    def _should_skip(self, phase: Phase) -> bool:
        if self._has_fallen_back:
            return phase.needs_cluster or phase is Phase.RESTART_OTHERS
        return self._options.needs_cluster(phase) and CLUSTER in self.outcomes.dropped

    def _fall_back_if_failed(self, phase: Phase) -> None:
        if not self._has_fallen_back and (
            self._fallback.failed() or self._is_restart_unconfirmed or self._has_switch_failed(phase)
        ):
            self._has_fallen_back = True
            self._progress("going back to what worked")
            self._fallback.run()

    def _has_switch_failed(self, phase: Phase) -> bool:
        """True if an upgrade or a rollback has failed. That is the case if a server cannot install the
        release. A release that is on trial also fails if a server does not start on it, or is unhealthy on
        it. A node that is unhealthy on another release does not count, because the new release may fix it."""
        is_switching = phase <= Phase.RESTART_OTHERS if self._fallback.on_trial else phase < Phase.BOOTSTRAP
        if not (self._options.software.replaces and is_switching):
            return False
        if self._server_names() & self.outcomes.dropped:
            return True
        if CLUSTER not in self.outcomes.dropped or not (nodes := self._fallback.trying(Role.NODE)):
            return False
        with suppress(Blocked):  # without a leader, no node is healthy
            unhealthy = trio.run(observe, self._operator_client()).unhealthy_names
            return any(node.name in unhealthy for node in nodes)
        return True

    def _make_plan(self) -> Plan:
        return plan_delivery(self._observation, self._options)

    def _phases(self) -> Phases:
        return {
            Phase.RECOVER_REVOCATIONS: lambda _: self._recover_revocations(),
            Phase.INSTALL_SOFTWARE: self._install_software,
            Phase.VACATE: self._stop_revoked,
            Phase.INSTALL_FOLDERS: self._install_folders,
            Phase.RETIRE_OTHERS: self._stop_revoked,
            Phase.INSTALL_NGINX: lambda proxies: self._for_each_machine(self._install_nginx, proxies),
            Phase.MASK_WEB_SERVER: lambda proxies: self._for_each_machine(self._mask_web_server, proxies),
            Phase.BOOTSTRAP: self._bootstrap,
            Phase.REPLACE: self._replace,
            Phase.START: self._start,
            Phase.CHANGE_MEMBERS: lambda _: self._change_members(),
            Phase.RESTART_NODES: self._restart_nodes,
            Phase.CHECK_SERVERS: lambda _: self._check_servers(),
            Phase.CHANGE_USERS: lambda _: self._change_users(),
            Phase.RESTART_OTHERS: self._restart_others,
            Phase.ADMIT_USERS: lambda clients: self._for_each_machine(self._admit_user, clients),
            Phase.ARRANGE_RENEWAL: self._arrange_renewal,
            Phase.CHECK_CLIENTS: lambda clients: self._for_each_machine(self._check_client, clients),
            Phase.CHECK_BACKUP: lambda machines: self._for_each_machine(self._check_backup, machines),
        }

    # The directory

    def _check_directory(self) -> None:
        # The operator may have added the lists of a machine without SSH to its folder.
        revocation_lists = (read_text(path) or "" for path in self._directory.glob("*/*.crl"))
        self._folders.certificates.recover_revocations("".join(revocation_lists))
        changes = self._folders.changes()
        if names := ", ".join(dict.fromkeys(change.name for change in changes if not change.is_incidental)):
            raise InvalidSetup(f"the folders of {names} are out of date; run `clientctl setup` first")
        for change in changes:
            if not change.warning:
                change.make()
        nodes = [machine.name for machine in self._description.of(Role.NODE) if machine.ssh]
        if unknown_names := [name for name in self._options.replaced if name not in nodes]:
            raise InvalidSetup(
                f"--replace {unknown_names[0]}: the nodes with SSH access are {', '.join(nodes)}"
            )

    def _record_observation(self) -> None:
        """Record in the directory what the machines have reported, and whether to compile."""
        if self._folders.manifest() != self._observation.manifest:
            raise InvalidSetup(f"{self._directory} has changed since the plan was made; deliver again")
        delivered_manifests = (
            manifests.Manifest.parse(claim["manifest"]) for claim in self._observation.claims.values()
        )
        manifests.save(self._directory, self._observation.manifest.following(delivered_manifests))
        last_seen = self._observation.last_seen
        if self.plan.names_in(Phase.BOOTSTRAP):  # so that a resumed delivery makes the same choice
            last_seen = last_seen._replace(requires_auth=bool(self.plan.names_in(Phase.CHANGE_USERS)))
        self._folders.note_last_seen(last_seen)
        if not self._options.software.replaces:
            self._record_whether_pure()
        if self._observation.cluster.members:
            self._folders.mark_bootstrapped()
        for name, facts in self._observation.inspection.facts.items():
            if name not in self.plan.excluded:
                self._folders.remember_host_keys(name, facts["host_keys"])

    def _record_whether_pure(self) -> None:
        if self._options.software.is_pure:
            (self._directory / PURE_FILE).touch()
        else:
            (self._directory / PURE_FILE).unlink(missing_ok=True)

    def _record_attempt(self) -> None:
        """Add the number of the servers' last upgrade to the attempt that the command has recorded."""
        if (
            self._options.records_attempt
            and not self._observation.inspection.unreachable.keys() & self._server_names()
        ):
            attempts.record(self._directory, self._observation.servers.number)

    def _resume_attempt(self) -> None:
        """Delete the directory's record of the attempt if the upgrade is being resumed, because the servers
        then have their own record of it."""
        offered = self._observation.software.release
        if (
            self._options.records_attempt
            and offered
            and self._observation.servers.is_upgrading_to(offered["name"])
        ):
            attempts.forget(self._directory)

    def _record_last_seen(self) -> None:
        """Store the cluster's `LastSeen` in the directory and on the machines, if the cluster is serving."""
        if CLUSTER in self.outcomes.dropped:
            return
        last_seen = LastSeen.of_status(observation.fetch_status_over_ssh(self._folders, self._logins))
        if last_seen.requires_auth is None:
            return
        is_still_required = self._observation.last_seen.requires_auth and not self._options.accepts_open
        if is_still_required or self.plan.names_in(Phase.CHANGE_USERS):
            last_seen = last_seen._replace(requires_auth=True)
        backup_machine = self._description.backup_on
        has_folder = not (backup_machine in self.outcomes.dropped or self._options.software.rolls_back)
        coming_retention = self._observation.coming_retention(backup_machine) if has_folder else {}
        last_seen = last_seen._replace(
            backup=coming_retention.get(BACKUP, self._observation.last_seen.backup)
        )
        self._folders.note_last_seen(last_seen)
        self._for_each_machine(
            lambda machine: self._logins.to(machine).call(claim.record_last_seen, text=last_seen.as_json()),
            self._description.machines,
        )

    def _recover_revocations(self) -> None:
        for name, preview in self._observation.previews.items():
            if preview.lists:
                self._folders.certificates.recover_revocations("".join(preview.lists))
                self.outcomes.note(name, "recovered its revocations, which were missing from this directory")
        for name in self._folders.revoked_elsewhere():
            self.outcomes.drop(name, revoked_elsewhere(name))

    # Programs and files

    def _install_software(self, machines: Sequence[Machine]) -> None:
        choice = self._options.software
        Installation(self._observation, choice, self._logins, self.outcomes, self._progress).run(
            self._remaining_machines(machines)
        )

    def _install_folders(self, machines: Sequence[Machine]) -> None:
        manifest = self._folders.manifest()
        manifests.save(self._directory, manifest)
        record = replace(manifest, author=claims.signature(self._directory)).as_json()
        request = Request.TAKE_OVER if self.plan.names_in(Phase.TAKE_OVER) else Request.INSTALL

        def install(machine: Machine) -> None:
            # Record this first, so that an outdated directory cannot overwrite even a partial installation.
            self._logins.to(machine).call(claim.record, manifest=record)
            self._send(request, machine)

        self._for_each_machine(install, machines)

    def _install_nginx(self, proxy: Machine) -> None:
        self._logins.to(proxy).call(
            installer.install_nginx,
            timeout_s=STEP_TIMEOUT_S,
            progress=self._progress_of(proxy),
        )
        self.outcomes.note(proxy.name, "installed NGINX")

    def _mask_web_server(self, proxy: Machine) -> None:
        self._logins.to(proxy).call(installer.mask_web_server)
        self.outcomes.note(proxy.name, "masked nginx")

    def _stop_revoked(self, machines: Iterable[Machine]) -> None:
        """Stop the services on revoked machines. Each machine is tried only once, because it may be gone for
        good."""

        def stop(machine: Machine) -> None:
            try:
                if LEFT_ALONE not in self._send(Request.RETIRE, machine).changes:
                    renewal.withdraw(machine, self._logins, self.outcomes)
            except Refused as refused:
                text = f"revoked, but could not be stopped, so shut it down yourself: {refused}"
                self.outcomes.by_name[machine.name].failures = [text]

        with_ssh = [machine for machine in machines if machine.ssh]
        self._logins.open(with_ssh)
        self._logins.each(stop, with_ssh)
        for machine in with_ssh:
            self._folders.forget_destination(machine.name)

    def _admit_user(self, client: Machine) -> None:
        """Let whoever delivers to a client machine use `clientctl` there."""
        user = self._observation.inspection.facts[client.name]["user"]
        self._logins.to(client).call(installer.join_group, user=user)
        self.outcomes.note(client.name, f"added {user} to the group raftd")

    def _arrange_renewal(self, machines: Sequence[Machine]) -> None:
        in_service = self._folders.in_service()
        files = files_to_renew(in_service, self._directory, self._observation.inspection.facts)
        staying = [
            machine for machine in self._remaining_machines(machines) if machine in in_service.machines
        ]
        renewal.arrange(staying, in_service, files, self._logins, self.outcomes)

    # The cluster. These methods may raise Blocked.

    def _bootstrap(self, nodes: Sequence[Machine]) -> None:
        """Leave all nodes with the same list of initial members, and let each bootstrap the cluster once."""
        if blocker := missing_initial_nodes(self._observation, self.outcomes.dropped):
            raise Blocked(blocker)
        # A node without SSH may have the data of a cluster, and cannot be asked, so then no node is retired.
        if all(machine.ssh for machine in self._folders.in_service().of(Role.NODE)):
            self._retire_nodes(members=())
        self._send_to_each(Request.STOP, [node for node in nodes if self._stale_units.get(node.name)])
        self._send_to_each(Request.FOUND, nodes)
        self._lineage_began_at = time.monotonic()

    def _replace(self, nodes: Sequence[Machine]) -> None:
        """Remove each node's member from the cluster, and then start the node without its data."""
        for node in nodes:
            if node.name in self.outcomes.dropped:
                raise Blocked(f"{node.name} was not replaced, because the delivery to it failed")
            self._progress(f"replacing {node.name}")
            trio.run(expel, self._operator_client(without=self._rejoining_nodes()), node.name, self._wait_s)
            self._send_to_each(Request.JOIN, [node])

    def _start(self, machines: Sequence[Machine]) -> None:
        """Start the machines' services. Raises Blocked at once if too many nodes have failed for a leader to
        be elected."""
        nodes = self._folders.in_service().of(Role.NODE)
        failed_before_start = self._failed_nodes()
        machines = [machine for machine in machines if machine.name not in self._rejoining_nodes()]
        # A proxy that gets or loses NGINX closes its port for a moment, so such proxies are started one at a
        # time, while the others serve.
        switching = [machine for machine in machines if self._preview(machine).surplus]
        self._send_to_each(Request.START, [machine for machine in machines if machine not in switching])
        for machine in switching:
            self._send_to_each(Request.START, [machine])
        # A node that SSH does not reach may be running well.
        missing = (
            set(self._failed_nodes()) - set(failed_before_start)
        ) | self._observation.inspection.cut_off
        lacks_majority = len(nodes) - len(missing) <= len(nodes) // 2
        if missing and (self.plan.names_in(Phase.BOOTSTRAP) or lacks_majority):
            raise Blocked(f"it cannot serve without {', '.join(sorted(missing))}")

    def _change_members(self) -> None:
        """Add, move and remove members to match the description. Even if a change is blocked, retire the
        nodes whose members have been removed."""
        declared_urls = {machine.name: peer_url(machine) for machine in self._description.of(Role.NODE)}
        former_machines = (*self._observation.retiring, *self._observation.revoked)
        retired_urls = {
            machine.name: peer_url(machine) for machine in former_machines if machine.role is Role.NODE
        }

        async def change() -> None:
            await reconcile(
                self._operator_client(without=self._rejoining_nodes()),
                declared_urls,
                retired=retired_urls,
                timeout_s=self._wait_s,
                before=self._before_step,
                after=self._after_step,
            )

        try:
            trio.run(change)
        except Blocked:
            with suppress(Blocked):
                members = trio.run(observe, self._operator_client()).members
                self._retire_nodes({member.name_among(retired_urls) for member in members})
            raise
        self._folders.mark_bootstrapped()
        self._retire_nodes(members=())

    async def _before_step(self, step: Step) -> None:
        machines_by_name = {
            machine.name: machine for machine in (*self._observation.in_service, *self._observation.revoked)
        }
        planned_names = (*self.plan.names_in(Phase.CHANGE_MEMBERS), *self.plan.names_in(Phase.BOOTSTRAP))
        if (
            step.action in (*_NOTES_BY_ACTION, Action.MOVE)
            and step.name in machines_by_name
            and step.name not in planned_names
        ):
            raise Blocked(f"the plan did not include {step}; deliver again")
        self._progress(f"{step}")
        if step.action in (Action.ADD, Action.MOVE):
            request = Request.JOIN if step.action is Action.ADD else Request.RESTART
            await trio.to_thread.run_sync(self._send_to_each, request, [machines_by_name[step.name]])
            if step.name in self.outcomes.dropped:
                raise Blocked(f"the membership will not be changed until {step.name} is running")

    def _after_step(self, step: Step) -> None:
        if step.action in _NOTES_BY_ACTION:
            self.outcomes.note(step.name, _NOTES_BY_ACTION[step.action])

    def _retire_nodes(self, members: Iterable[str]) -> None:
        """Revoke and stop the former nodes that are not among `members`, and tell the other machines."""
        member_names = set(members)
        if former_nodes := [
            machine for machine in self._folders.retiring() if machine.name not in member_names
        ]:
            for node in former_nodes:
                self._folders.certificates.revoke(node.name)
                self.outcomes.note(node.name, "revoked")
            self._folders.update()
            self._install_folders(self._folders.in_service().machines)
        revoked = self._folders.revoked()
        self._stop_revoked(
            machine for machine in revoked if machine.role is Role.NODE and machine.name not in member_names
        )

    def _restart_nodes(self, nodes: Sequence[Machine]) -> None:
        """Restart one node at a time while all others are healthy, and the leader last."""
        if not (stale_nodes := self._machines_to_restart(nodes)):
            return
        if failed_names := self._failed_nodes():
            names = ", ".join(machine.name for machine in stale_nodes)
            raise Blocked(
                f"{names} must be restarted, which has to wait until {', '.join(failed_names)} works again"
            )
        state = self._wait_until_one_may_restart(stale_nodes)
        for node in sorted(
            stale_nodes, key=lambda node: (node.name not in state.unhealthy_names, node.name == state.leader)
        ):
            self._restart(node, self._wait_until_healthy)

    def _wait_until_one_may_restart(self, nodes: Sequence[Machine]) -> ClusterState:
        """Wait until all members are healthy. Accept a single unhealthy member too if it is one of `nodes`:
        its restart may fix it, and cannot harm the other members."""
        try:
            return self._wait_until_healthy()
        except Blocked:
            self._raise_if_restart_failed()
            with suppress(Blocked):
                state = trio.run(observe, self._operator_client())
                if any(state.unhealthy_names == [node.name] for node in nodes):
                    return state
            raise

    def _restart(self, machine: Machine, until_serving: Callable[[], object]) -> None:
        self._raise_if_restart_failed()
        self._progress(f"restarting {machine.name}")
        self._is_restart_unconfirmed = True
        self._send_to_each(Request.RESTART, [machine])
        if machine.name in self.outcomes.dropped:
            raise Blocked(_RESTARTS_ENDED_TEXT.format(machine.name))
        self._confirm_serving(until_serving)

    def _confirm_serving(self, until_serving: Callable[[], object]) -> None:
        self._is_restart_unconfirmed = True
        until_serving()
        self._is_restart_unconfirmed = False

    def _wait_until_healthy(self) -> ClusterState:
        return trio.run(until_healthy, self._operator_client(), self._wait_s, self._raise_if_restart_failed)

    def _raise_if_restart_failed(self) -> None:
        if failed := self._fallback.failed():
            raise Blocked(_RESTARTS_ENDED_TEXT.format(", ".join(failed)))

    def _check_servers(self) -> None:
        """Wait for healthy nodes, and reconnect the proxies that have lost the cluster, for example because
        all nodes have moved."""
        if not self._failed_nodes():
            self._wait_until_healthy()
        lost_proxies = trio.run(
            verification.lost_proxies, self._operator_client(), self._description.of(Role.PROXY)
        )
        for proxy in lost_proxies:
            self._send_to_each(Request.RECONNECT, [proxy])
            if not proxy.ssh:
                self.outcomes.fail(proxy.name, "it cannot find the cluster; restart proxyd there")
        for proxy in trio.run(
            verification.lost_proxies,
            self._operator_client(),
            self._remaining_machines(lost_proxies),
            self._wait_s,
        ):
            self.outcomes.fail(
                proxy.name, "it cannot find the cluster; check that it can reach port 2379 on the nodes"
            )

    def _change_users(self) -> None:
        """Make the users match the description. The cluster may have been down when the plan was made, so a
        change may be missing from the plan. Such a change is made only if it creates a user who gets no more
        than their own prefix, or an admin whom the plan has announced."""
        planned = {step.text for step in self.plan.steps if step.phase is Phase.CHANGE_USERS}
        has_admins = ENABLE_AUTH in self.plan.steps or any(text.startswith(UNSEEN_USERS) for text in planned)

        def allows(change: users.Change) -> bool:
            if change.text in planned:
                return True
            is_announced_admin = has_admins and change.user.is_admin
            if change.action is users.Action.CREATE and (not change.widens or is_announced_admin):
                return True
            if change.widens:
                self.outcomes.fail(CLUSTER, f"the plan did not say to {change.text}; run `deliver` again")
            return False

        apply_changes = partial(reconcile_users, allows=allows, report=partial(self.outcomes.note, CLUSTER))
        trio.run(apply_changes, self._operator_client(), self._description.users, self._wait_s)

    def _rejoining_nodes(self) -> set[str]:
        """Return the nodes whose data the plan moves aside. That data may belong to another cluster, so these
        nodes are neither started nor asked for the members until it has been moved."""
        phases = (Phase.REPLACE, Phase.CHANGE_MEMBERS)
        names = {step.name for step in self.plan.steps if step.is_final and step.phase in phases}
        return names & {node.name for node in self._description.of(Role.NODE)}

    def _operator_client(self, without: Collection[str] = ()) -> Administration:
        if loss := self._logins.loss():
            raise Blocked(loss)
        try:
            return operator_client(self._folders, self._logins, without=without)
        except ValueError as error:
            raise Blocked(str(error)) from None

    # The end

    def _restart_others(self, machines: Sequence[Machine]) -> None:
        """Restart proxies and the uploader, until one fails. Before that, wait until the proxies that already
        run the release on trial are serving."""
        for proxy in self._fallback.trying(Role.PROXY):
            if not self._stale_units.get(proxy.name):
                self._confirm_serving(partial(self._wait_until_proxy_serves, proxy))
        for machine in self._machines_to_restart(machines):
            if machine.role is Role.NODE and list(self._stale_units[machine.name]) != [BACKUP_UNIT]:
                continue  # a node restarts only in its own phase
            self._restart(machine, partial(self._wait_until_proxy_serves, machine))

    def _wait_until_proxy_serves(self, machine: Machine) -> None:
        """Wait until a proxy serves. Skip the wait if the cluster has failed, because no proxy can serve
        then."""
        if machine.role is Role.PROXY and CLUSTER not in self.outcomes.dropped:
            client = self._operator_client()
            trio.run(
                verification.until_proxy_serves, client, machine, self._wait_s, self._raise_if_restart_failed
            )

    def _check_client(self, client: Machine) -> None:
        verification.check_client(
            client.name, self._logins.to(client), self._wait_s, self._progress, self._raise_if_restart_failed
        )

    def _check_backup(self, machine: Machine) -> None:
        connection = self._logins.to(machine)
        since = self._lineage_began_at
        try:
            verification.check_backup(
                self._directory / machine.name, connection, since, self._wait_s, self._progress
            )
        except verification.UploaderFails:
            self._fallback.note_failing_uploader(machine)
            raise
        with suppress(Blocked):  # the backup itself works
            trio.run(verification.until_backup_is_reported, self._operator_client())

    def _conclude(self) -> None:
        """Report what is left to do."""
        machines = self._folders.in_service().machines
        for machine in machines:
            self.outcomes.by_name[machine.name].summary = "up to date"
            if not machine.ssh:
                self.outcomes.note(machine.name, _DELIVER_BY_HAND_TEXT)
            elif not self._has_fallen_back and (stale := self._stale_units.get(machine.name)):
                text = f"{', '.join(stale)} must still be restarted"
                if self.outcomes.dropped:
                    self.outcomes.note(machine.name, text)
                else:
                    self.outcomes.fail(machine.name, f"{text}; deliver again")
        servers = [machine for machine in machines if not machine.ssh and machine.role is not Role.CLIENT]
        if servers:
            with suppress(Blocked):  # the cluster's outcome already reports this failure
                status, versions = (
                    trio.run(fetch_cluster_status, self._operator_client()),
                    self._folders.certificates.list_versions(),
                )
                for server in servers:
                    for problem in verification.list_problems(server, status, versions):
                        self.outcomes.fail(server.name, problem)

    # Requests

    def _machines_to_restart(self, machines: Sequence[Machine]) -> list[Machine]:
        """Return the machines that still need a restart after the earlier phases."""
        return [
            machine for machine in self._remaining_machines(machines) if self._stale_units.get(machine.name)
        ]

    def _units_to_restart(self, machine: Machine) -> list[str]:
        for_settings = () if self._options.software.rolls_back else self._preview(machine).stale
        return list(dict.fromkeys((*for_settings, *self._invocations_to_replace(machine))))

    def _invocations_to_replace(self, machine: Machine) -> dict[str, str]:
        """Return the invocation id of each running service that the plan restarts. The machine has to be
        told, because it knows only of the restarts that changed settings require. NGINX is left out, because
        it is reloaded only for changed settings."""
        planned_units = {unit for step in self.plan.steps if step.name == machine.name for unit in step.units}
        facts = self._observation.inspection.facts.get(machine.name)
        if facts is None:
            return {}
        running = (unit for unit in facts["running"] if unit in planned_units - {NGINX_UNIT})
        return {unit: facts["units"][unit]["invocation"] for unit in running}

    def _preview(self, machine: Machine) -> remote.Reply:
        return self._observation.previews.get(machine.name, remote.Reply())

    def _server_names(self) -> set[str]:
        return {machine.name for machine in self._description.machines if machine.role is not Role.CLIENT}

    def _progress_of(self, machine: Machine) -> Callable[[str], None]:
        return lambda text: self._progress(f"{machine.name}: {text}")

    def _failed_nodes(self) -> list[str]:
        return [
            machine.name
            for machine in self._folders.in_service().of(Role.NODE)
            if machine.name in self.outcomes.dropped
        ]

    def _remaining_machines(self, machines: Iterable[Machine]) -> list[Machine]:
        return [machine for machine in machines if machine.ssh and machine.name not in self.outcomes.dropped]

    def _for_each_machine(self, function: Callable[[Machine], object], machines: Iterable[Machine]) -> None:
        """Call a function for all remaining machines at once, and drop those that refuse."""

        def call(machine: Machine) -> None:
            with self.outcomes.catching(machine.name):
                function(machine)

        self._logins.each(call, self._remaining_machines(machines))

    def _send_to_each(self, request: Request, machines: Iterable[Machine]) -> None:
        self._for_each_machine(lambda machine: self._send(request, machine), machines)

    def _start_again(self, machine: Machine) -> None:
        self._send(Request.START, machine)

    def _send(self, request: Request, machine: Machine) -> remote.Reply:
        """Send a machine its folder with `request`, and record the changes that it reports. Raises
        Refused."""
        files = read_folder(self._directory / machine.name)
        identity = self._description.identity_of(machine)
        reply = remote.ask(
            self._logins.to(machine), request, identity, files, self._invocations_to_replace(machine)
        )
        self.outcomes.note(machine.name, *reply.changes)
        is_watched = self._fallback.on_trial or request in (Request.RESTART, Request.RECONNECT)
        if is_watched and not self._has_fallen_back:
            self._fallback.watch(machine, reply.started)
        self._stale_units[machine.name] = reply.stale
        if reply.error:
            raise Refused(reply.error)
        return reply
