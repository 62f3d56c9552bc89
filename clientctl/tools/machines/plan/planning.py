"""The rules that turn an observation into the plan of a delivery. They do no I/O."""

import shlex
from collections.abc import Iterator, Sequence, Set
from enum import IntEnum, auto
from typing import Final, NamedTuple

from clientctl.tools.machines.describe.configuration import PROXY_PORT, peer_url
from clientctl.tools.machines.describe.last_seen import is_open
from clientctl.tools.machines.describe.manifests import Manifest, explain_conflicts
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.observation import Observation
from clientctl.tools.machines.observe.offers import Choice, unfinished_upgrade
from clientctl.tools.machines.observe.preflight import (
    expected_units,
    lacks_memory_for_updates,
    server_unit,
    shared_destinations,
)
from clientctl.tools.machines.plan.deletions import deletions
from clientctl.tools.machines.plan.installation import Rollout
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.steps import Plan, Step
from clientctl.tools.machines.raftd_python.nginx import PROBE_PORT, lack_of_memory
from clientctl.tools.machines.raftd_python.receiver import EMPTY, JOINING, MEMBER
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.machines.system_python.inspection import Facts
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT
from clientctl.tools.members.cluster_status import Problem
from clientctl.tools.remedies import Place
from clientctl.tools.users.changes import ROOT, Accounts, changes_for, deleted_by_hand
from raftd.shared.tls.identity import Role


class Phase(IntEnum):
    """The phases of a delivery, in order. The folders are installed before any phase that needs the cluster,
    so that revocations take effect even if the cluster is down."""

    TAKE_OVER = auto()
    RECOVER_REVOCATIONS = auto()
    INSTALL_SOFTWARE = auto()
    VACATE = auto()
    """Retire the proxies and client machines whose addresses are taken over by new machines."""
    INSTALL_FOLDERS = auto()
    RETIRE_OTHERS = auto()
    INSTALL_NGINX = auto()
    MASK_WEB_SERVER = auto()
    BOOTSTRAP = auto()
    REPLACE = auto()
    STAGE_DATA = auto()
    """Only a restore has this phase, the next two, and `AWAIT_CLUSTER`."""
    STOP_NODES = auto()
    SWITCH_DATA = auto()
    START = auto()
    AWAIT_CLUSTER = auto()
    CHANGE_MEMBERS = auto()
    RESTART_NODES = auto()
    CHECK_SERVERS = auto()
    CHANGE_USERS = auto()
    """Authentication is enabled at the end of this phase."""
    RESTART_OTHERS = auto()
    ADMIT_USERS = auto()
    ARRANGE_RENEWAL = auto()
    CHECK_CLIENTS = auto()
    CHECK_BACKUP = auto()

    @property
    def needs_cluster(self) -> bool:
        """True if the phase needs a working cluster. If one such phase is blocked, the later ones are
        skipped."""
        return Phase.BOOTSTRAP <= self <= Phase.CHANGE_USERS or self >= Phase.CHECK_CLIENTS


_ROLLBACK_PHASES: Final = frozenset(
    {
        *(Phase.TAKE_OVER, Phase.INSTALL_SOFTWARE, Phase.START, Phase.RESTART_NODES, Phase.RESTART_OTHERS),
        *(Phase.CHECK_SERVERS, Phase.CHECK_CLIENTS, Phase.CHECK_BACKUP),
    }
)
"""A rollback changes only releases. Any other change may be why the upgrade has failed."""


class Options(NamedTuple):
    """The flags of `deliver`."""

    software: Choice = Choice()
    bootstraps_again: bool = False
    """Empty nodes may found a cluster although there has been one."""
    replaced: Sequence[str] = ()
    """The nodes that get new members, and whose data is moved aside."""
    enables_auth: bool = False
    takes_over: bool = False
    restores: bool = False
    """The caller adds steps that stop all nodes and give them data."""
    accepts_open: bool = False
    """--without-auth: the cluster may run without authentication, although it is new or has had
    authentication before."""
    records_attempt: bool = False
    """True if the caller has recorded this upgrade as attempted (`observe.attempts`)."""
    place: Place = Place()
    """Where the commands that messages suggest will be typed."""

    def needs_cluster(self, phase: Phase) -> bool:
        """Like `Phase.needs_cluster`. During an upgrade or a rollback, the proxies' restart needs the cluster
        too, because proxies change their release only after all nodes have."""
        return phase.needs_cluster or (phase is Phase.RESTART_OTHERS and self.software.replaces)


UNSEEN_USERS: Final = "enable authentication, with users for"
ENABLE_AUTH: Final = Step(Phase.CHANGE_USERS, CLUSTER, "create the missing users, and enable authentication")


def plan_delivery(observation: Observation, options: Options) -> Plan:
    return _Planner(observation, options).plan()


def revoked_elsewhere(name: str) -> str:
    """Return the problem of a holder that another copy of the directory has revoked. It names two remedies,
    because only the operator knows whether the holder has left or has newer keys."""
    return (
        f"revoked after this directory was copied; run `clientctl setup --remove {name}`, "
        f"or `clientctl certs renew {name}` for new keys"
    )


def missing_initial_nodes(observation: Observation, failed: Set[str]) -> str:
    """Return why no cluster can be bootstrapped, if a node is among the `failed` machines: that node may have
    the data of an existing cluster."""
    nodes = [
        machine.name
        for machine in observation.in_service
        if machine.role is Role.NODE and machine.name in failed
    ]
    if not nodes:
        return ""
    gone = [machine.name for machine in observation.retiring if machine.name in failed]
    hint = f"; if {gone[0]} has no data, run `clientctl certs revoke {gone[0]}`" if gone else ""
    return f"not started, because a new cluster needs {', '.join(nodes)}{hint}"


class _Planner:
    def __init__(self, observation: Observation, options: Options) -> None:
        self._observation, self._options = observation, options
        self._description, self._facts = observation.description, observation.inspection.facts
        self._problems: list[tuple[str, str]] = []
        self._excluded_names: set[str] = set()
        self._rollout = Rollout(observation, options.software)
        self._software_targets = self._rollout.targets
        self._recovers_revocations = any(preview.lists for preview in observation.previews.values())
        self._leaving_machines = [
            machine for machine in observation.revoked if machine.ssh and machine.role is not Role.NODE
        ]
        self._manifest = observation.manifest.following(
            Manifest.parse(claim["manifest"]) for claim in observation.claims.values()
        )

    def plan(self) -> Plan:
        observation = self._observation
        self._find_problems()
        conflict = explain_conflicts(observation.claims, observation.manifest, observation.ca_bundle)
        if refusal := self._refusal(conflict):
            return Plan(problems=self._problems, refusal=refusal)
        for name in observation.revoked_elsewhere:
            self._exclude(name, revoked_elsewhere(name))
        restores = self._options.restores
        is_new = not (restores or self._cluster_exists())
        if not restores and (unfinished := observation.unfinished_restore):
            command = observation.mention("restore", *shlex.split(unfinished["command"]))
            self._exclude(CLUSTER, f"left alone, because a restore is unfinished; run {command} again")
        elif not restores:
            blocker = self._reason_not_to_bootstrap() if is_new else self._foreign_nodes_problem()
            if blocker:
                self._exclude(CLUSTER, blocker)
        steps = [*self._cluster_steps(conflict, is_new=is_new), *self._retirement_steps()]
        for machine in observation.in_service:
            if not machine.ssh or machine.name in self._excluded_names:
                continue
            steps += [*self._file_steps(machine), *self._renewal_steps(machine)]
            if machine not in observation.retiring:
                steps += self._service_steps(machine, is_new=is_new)
        if not (is_new or restores):
            steps += self._arrival_steps()
        if CLUSTER in self._excluded_names:
            steps = [step for step in steps if not self._options.needs_cluster(Phase(step.phase.value))]
        leader = (
            observation.cluster.name_of(observation.cluster.leader.table.member_id)
            if observation.cluster.leader
            else ""
        )
        # Among the restarts of nodes, the leader's comes last.
        steps.sort(
            key=lambda step: (step.phase.value, step.phase is Phase.RESTART_NODES and step.name == leader)
        )
        warnings = list(self._warnings(steps))
        if self._options.software.rolls_back:
            steps, pending = self._rollback_steps(steps)
            if pending:
                warnings.append(
                    f"a rollback changes only the release; run {observation.mention('deliver')} for the "
                    f"other changes to {', '.join(sorted(pending))}"
                )
        for problem in self._unfinished_upgrades(steps):
            if restores:  # an unfinished upgrade must not make a restore fail
                warnings.append(f"{problem.subject}: {problem}")
            else:
                self._problems.append((problem.subject, str(problem)))
        return Plan(steps, self._problems, frozenset(self._excluded_names), warnings=warnings)

    # What is in the way

    def _exclude(self, name: str, reason: str) -> None:
        self._problems.append((name, reason))
        self._excluded_names.add(name)

    def _find_problems(self) -> None:
        observation, identity_of = self._observation, self._description.identity_of
        for name, reason in observation.inspection.unreachable.items():
            self._exclude(name, reason)
        for problem in (*shared_destinations(self._description.machines), *observation.inspection.problems):
            # A machine that has been set up must still get its certificates and revocation lists.
            if problem.subject in self._facts and self._facts[problem.subject]["is_configured"]:
                self._problems.append((problem.subject, str(problem)))
            else:
                self._exclude(problem.subject, str(problem))
        for name, reason in self._rollout.unsupported.items():
            self._exclude(name, reason)
        for machine in self._software_targets:
            for problem in self._rollout.blocking_problems(machine):
                self._exclude(machine.name, str(problem))
        for name, facts in self._nginx_machine_facts().items():
            # A machine that already has raftd reports a lack of memory itself, and must still get its
            # certificates.
            if not facts["is_installed"] and (
                lack := lack_of_memory(self._description.nginx, facts["memory_mib"])
            ):
                self._exclude(name, lack)
        for machine in observation.in_service:
            if machine.name not in observation.claims:
                continue
            predecessors = (other for other in self._leaving_machines if other.hosts[0] == machine.hosts[0])
            recorded_identity = observation.claims[machine.name]["identity"]
            if recorded_identity not in ("", identity_of(machine), *map(identity_of, predecessors)):
                remedy = "correct the address, or delete /etc/raftd/delivered there to reuse it"
                self._exclude(machine.name, f"this machine is {recorded_identity}; {remedy}")
            elif (preview := self._preview(machine)) and preview.error:
                self._problems.append((machine.name, preview.error))

    def _refusal(self, conflict: str) -> str:
        """Return why the delivery must change nothing at all, or "" if it may proceed."""
        if conflict and not self._options.takes_over:
            return (
                f"nothing was changed, because {conflict}. Use the directory that the last delivery was "
                "made from, or a fresh copy of it, and repeat your changes there; if it is lost, give "
                "--take-over"
            )
        if self._options.bootstraps_again and self._cluster_exists():
            return (
                "nothing was changed, because --new-cluster needs empty nodes, and these already contain a "
                "cluster's data; omit the flag to keep that data, or first delete it with `clientctl "
                "teardown --delete-data`"
            )
        if refusal := self._rollout.refusal():
            return f"nothing was changed, because {refusal}"
        ignored = self._rollout.ignored_choice()
        if ignored and not self._options.restores:  # a restore has no --upgrade, and must not wait for one
            return f"nothing was changed, because {ignored}"
        clients = {machine.name for machine in self._description.of(Role.CLIENT)}
        dispensable = {machine.name for machine in self._observation.retiring}
        is_in_use = self._observation.is_bootstrapped or any(
            facts["running"] for facts in self._facts.values()
        )
        if is_in_use:  # a client machine that is off catches up at the next delivery
            dispensable |= clients & self._observation.inspection.unreachable.keys()
        has_old_server = bool(self._rollout.unsupported.keys() - clients)
        needs_all = self._options.software.replaces or has_old_server or not is_in_use
        if needs_all and any(name not in dispensable for name, _ in self._problems):
            return "nothing was changed; fix the problems, and deliver again"
        return ""

    def _cluster_exists(self) -> bool:
        """True if a listed node has the cluster's data."""
        nodes = [machine for machine in self._observation.in_service if machine.role is Role.NODE]
        return any(
            self._node_state(node) == MEMBER or peer_url(node) in self._running_peer_urls() for node in nodes
        )

    def _reason_not_to_bootstrap(self) -> str:
        """Return why the empty nodes must not found a cluster, which could be a second one, or ""."""
        observation = self._observation
        if running := self._running_peer_urls():
            return (
                f"not started, because the cluster is running at {running[0]}, and no listed node has its "
                "data; keep its nodes in cluster.toml, and add the new machines under other names"
            )
        if (
            observation.is_bootstrapped or observation.cluster.members
        ) and not self._options.bootstraps_again:
            return (
                "not started, because none of the listed nodes that answered has the cluster's data; "
                f"correct the addresses, run {observation.mention('restore')}, or give --new-cluster to "
                "start with no data"
            )
        if waiting := [
            node.name for node in self._description.of(Role.NODE) if self._node_state(node) == JOINING
        ]:
            return (
                f"not started, because {waiting[0]} is waiting to join an earlier cluster; stop it, and "
                "empty its data directory"
            )
        return missing_initial_nodes(observation, self._excluded_names)

    def _foreign_nodes_problem(self) -> str:
        """Return an error text if some nodes belong to another cluster than the serving one. Only the
        operator can decide whose data to keep."""
        tables = [
            report.table for report in self._observation.cluster.nodes.values() if report.table.cluster_id
        ]
        leaders = [table for table in tables if table.leader == table.member_id]
        if not leaders:
            return ""
        largest_size = max(len(table.members) for table in leaders)
        largest = {table.cluster_id: table for table in leaders if len(table.members) == largest_size}
        if len(largest) > 1:
            names = [
                member.name
                for table in largest.values()
                for member in table.members
                if member.id == table.leader
            ]
            command = self._observation.mention("deliver", "--replace", "NAME")
            return (
                f"left alone, because {' and '.join(sorted(names))} lead different clusters; stop raftd on "
                f"each node whose data should be moved aside, and run {command}"
            )
        (serving_cluster_id,) = largest
        foreign = sorted(
            member.name
            for table in tables
            for member in table.members
            if member.id == table.member_id and table.cluster_id != serving_cluster_id
        )
        if set(foreign) <= set(self._options.replaced):
            return ""
        command = self._observation.mention(
            "deliver", *(word for name in foreign for word in ("--replace", name))
        )
        return (
            f"left alone, because the data on {', '.join(foreign)} belongs to another cluster; to move it "
            f"aside, stop raftd there, and run {command}"
        )

    def _warnings(self, steps: Sequence[Step]) -> Iterator[str]:
        if self._requires_auth() and not self._options.restores:
            accounts = self._observation.accounts
            changes_users = any(step.phase is Phase.CHANGE_USERS for step in steps)
            if accounts and accounts.is_enabled:
                yield from deleted_by_hand(self._description.users, accounts)
            elif is_open(self._observation.cluster) and not changes_users:
                yield (
                    "authentication has been turned off; give --enable-auth, or --without-auth to accept that"
                )
            elif not (accounts or changes_users):
                yield "the users were not checked, because the cluster did not list them; deliver again"
        for path in self._observation.stray_files:
            yield f"{path} will not be delivered, because no service reads a file of that name"
        upgraded = {machine.name for machine in self._software_targets}
        for name, facts in self._nginx_machine_facts().items():
            if facts["enforces_selinux"] and (NGINX_UNIT not in facts["running"] or name in upgraded):
                yield (
                    f"{name} enforces SELinux, which may prevent NGINX from using its ports; if so, run "
                    "these commands there: `semanage port --add --type http_port_t --proto tcp "
                    f"{PROXY_PORT}`, `semanage port --add --type http_port_t --proto tcp {PROBE_PORT}`, "
                    "`setsebool -P httpd_can_network_connect on`"
                )
        servers = (machine.name for machine in self._software_targets if machine.role is not Role.CLIENT)
        if small_machines := [name for name in servers if lacks_memory_for_updates(self._facts[name])]:
            yield (
                f"on {', '.join(small_machines)}, a system update may run out of memory and kill raftd's "
                "services; give each machine 1 GiB of memory, or add 512 MiB of swap"
            )
        if mismatch := self._rollout.mismatch_warning():
            yield mismatch

    def _unfinished_upgrades(self, steps: Sequence[Step]) -> Iterator[Problem]:
        """Yield the machines whose next restart after this delivery would change their release."""
        for name, facts in self._facts.items():
            restarted = {unit for step in steps if step.name == name for unit in step.units}
            is_left = name not in self._excluded_names and not restarted.issuperset(
                self._rollout.outdated_units(name)
            )
            if is_left and (
                problem := unfinished_upgrade(name, facts["release"], facts["units"], facts["last_upgrade"])
            ):
                yield problem

    # Steps

    def _rollback_steps(self, steps: Sequence[Step]) -> tuple[list[Step], set[str]]:
        """Return the steps that a rollback takes, and the machines whose other changes it leaves pending. A
        rollback neither starts nor checks the services of a machine that has yet to join the cluster, or
        whose set of services has yet to change."""
        waiting = {step.name for step in steps if step.phase is Phase.CHANGE_MEMBERS and step.is_final}
        waiting |= {machine.name for machine in self._description.machines if not self._is_set_up(machine)}
        service_phases = (Phase.START, Phase.CHECK_CLIENTS, Phase.CHECK_BACKUP)
        rollback_steps = [
            step
            for step in steps
            if step.phase in _ROLLBACK_PHASES and not (step.phase in service_phases and step.name in waiting)
        ]
        with_files = {name for name, preview in self._observation.previews.items() if preview.files}
        with_skipped_steps = {step.name for step in steps if step.is_final and step not in rollback_steps}
        return rollback_steps, waiting | with_files | with_skipped_steps

    def _cluster_steps(self, conflict: str, *, is_new: bool) -> Iterator[Step]:
        if conflict:
            yield Step(Phase.TAKE_OVER, CLUSTER, f"take over, although {conflict}", is_final=True)
        if self._recovers_revocations:
            yield Step(
                Phase.RECOVER_REVOCATIONS,
                CLUSTER,
                "recover the revocations that are missing from this directory",
            )
        nodes = ", ".join(node.name for node in self._description.of(Role.NODE))
        yield Step(Phase.CHANGE_MEMBERS, CLUSTER, f"declare the members {nodes}")
        yield Step(
            Phase.CHECK_SERVERS,
            CLUSTER,
            "check the nodes, and restart any proxy that has lost contact with them",
        )
        yield from self._user_steps(is_new=is_new)

    def _user_steps(self, *, is_new: bool) -> Iterator[Step]:
        options, declared_users = self._options, self._description.users
        if options.restores:  # the restored data has its own users
            if options.enables_auth:
                yield ENABLE_AUTH
            return
        accounts = Accounts() if is_new else self._observation.accounts
        # An interrupted first delivery has left a record that authentication is required.
        is_auth_pending = self._requires_auth() and accounts is not None and accounts.was_never_enabled
        enables_auth = options.enables_auth or is_auth_pending or (is_new and not options.accepts_open)
        is_in_use = not (is_new or is_auth_pending)
        if accounts is None:
            if enables_auth:
                names = ", ".join(
                    (
                        ROOT,
                        *(
                            f"{user.name} (as root)" if user.is_admin else user.name
                            for user in declared_users
                        ),
                    )
                )
                text = f"{UNSEEN_USERS} {names}"
                yield Step(
                    Phase.CHANGE_USERS, CLUSTER, text, is_final=any(user.is_admin for user in declared_users)
                )
        elif enables_auth or accounts.is_enabled:
            for change in changes_for(declared_users, accounts):
                is_final = change.withdraws or (change.widens and is_in_use)
                yield Step(Phase.CHANGE_USERS, CLUSTER, change.text, is_final=is_final)
            if not accounts.is_enabled:
                is_final = accounts.has_other_user_named_root
                promotion = f", and give the existing user {ROOT} the role {ROOT}" if is_final else ""
                yield Step(
                    Phase.CHANGE_USERS, CLUSTER, f"enable authentication{promotion}", is_final=is_final
                )

    def _retirement_steps(self) -> Iterator[Step]:
        hosts_in_use = {machine.hosts[0] for machine in self._description.machines}
        members = self._peer_urls_by_member()
        for machine in self._leaving_machines:
            phase = Phase.VACATE if machine.hosts[0] in hosts_in_use else Phase.RETIRE_OTHERS
            yield Step(phase, machine.name, "stop it, and delete its keys and settings", is_final=True)
        for node in (*self._observation.retiring, *self._observation.revoked):
            if node.role is not Role.NODE:
                continue
            needs_revoking = node in self._observation.retiring
            is_member = members is not None and (
                node.name in members or peer_url(node) in members.get("", ())
            )
            parts = ["remove it from the cluster"] if is_member or needs_revoking or node.ssh else []
            parts += ["revoke it"] if needs_revoking else []
            parts += ["stop it, delete its keys and settings, and move its data aside"] if node.ssh else []
            if parts:
                yield Step(Phase.CHANGE_MEMBERS, node.name, "; ".join(parts), is_final=True)
        if revoked := self._newly_revoked():
            yield Step(Phase.INSTALL_FOLDERS, CLUSTER, f"revoke {', '.join(revoked)}", is_final=True)

    def _newly_revoked(self) -> list[str]:
        """Return the holders that `setup` has revoked, and that a machine's last delivery still lists as
        valid."""
        delivered = [Manifest.parse(claim["manifest"]) for claim in self._observation.claims.values()]
        return [
            name
            for name in self._observation.revoked_holders
            if any(name in manifest.described for manifest in delivered)
        ]

    def _arrival_steps(self) -> Iterator[Step]:
        members = self._peer_urls_by_member()
        for node in self._description.of(Role.NODE):
            name = node.name
            has_data = self._node_state(node) == MEMBER
            is_empty = name in self._observation.claims and not has_data
            if name in self._options.replaced:
                yield Step(Phase.REPLACE, name, "remove its member, and move its data aside", is_final=True)
            if name in self._options.replaced or is_empty:
                yield Step(Phase.CHANGE_MEMBERS, name, "join the cluster")
            elif members is None:
                text = "if it turns out not to be a member, move its data aside, and join the cluster"
                yield Step(Phase.CHANGE_MEMBERS, name, text)
            elif name not in members:
                text = f"{'move its data aside, and ' if has_data else ''}join the cluster"
                yield Step(Phase.CHANGE_MEMBERS, name, text, is_final=has_data)
            elif peer_url(node).lower() not in map(str.lower, members[name]):
                yield Step(Phase.CHANGE_MEMBERS, name, f"move to {peer_url(node)}")

    def _file_steps(self, machine: Machine) -> Iterator[Step]:
        name = machine.name
        preview = self._preview(machine)
        claim = self._observation.claims[machine.name]
        if machine in self._software_targets:
            change = self._rollout.installation(name)
            yield Step(Phase.INSTALL_SOFTWARE, name, change.text, is_final=change.goes_back)
        if preview is None or preview.error or self._recovers_revocations or not claim["identity"]:
            yield Step(Phase.INSTALL_FOLDERS, name, "install its certificates and settings")
        elif preview.files:
            yield Step(Phase.INSTALL_FOLDERS, name, f"write {', '.join(preview.files)}")
        elif machine in self._software_targets:
            yield Step(Phase.INSTALL_FOLDERS, name, "adapt its settings to that release")
        elif Manifest.parse(claim["manifest"]).id != self._manifest.id:
            yield Step(Phase.INSTALL_FOLDERS, name, "record the description")
        if self._observation.is_bootstrapped or self._cluster_exists():
            for text in deletions(self._observation, name):
                yield Step(Phase.INSTALL_FOLDERS, name, text, is_final=True)
        if preview and BACKUP_UNIT in preview.surplus:
            yield Step(Phase.INSTALL_FOLDERS, name, f"stop {BACKUP_UNIT}", is_final=True)

    def _service_steps(self, machine: Machine, *, is_new: bool) -> Iterator[Step]:
        name = machine.name
        facts = self._facts.get(machine.name)
        units = expected_units(machine, self._description)
        running = [unit for unit in units if facts and unit in facts["running"]]
        preview = self._preview(machine) or Reply(stopped=units, stale=running)
        stopped, stale = set(preview.stopped), set(preview.stale)
        if self._observation.retiring:
            stale.add(BACKUP_UNIT)  # the uploader's endpoints change once the retiring node has gone
        if self._options.software.rolls_back:
            stale.clear()
        if self._options.software.replaces:
            stale |= set(self._rollout.outdated_units(name))
        if is_new and machine.role is Role.NODE:
            yield Step(Phase.BOOTSTRAP, name, "bootstrap a new cluster")
        if (is_new or self._options.restores) and machine.role is Role.NODE:
            stopped = set(units)
            stale = stale - {server_unit(machine)}
        if facts and NGINX_UNIT in units and not facts["has_nginx"]:
            yield Step(Phase.INSTALL_NGINX, name, "install the distribution's NGINX")
        if facts and machine.role is Role.PROXY and facts["update_starts_nginx"]:
            yield Step(
                Phase.MASK_WEB_SERVER, name, "mask the unused nginx service, which an update would start"
            )
        if starting := [unit for unit in units if unit in stopped]:
            is_stopped = self._options.restores and machine.role is Role.NODE
            change = self._rollout.change_by_starting(
                name, [unit for unit in starting if is_stopped or unit not in running]
            )
            text = f"enable and start {', '.join(starting)}{change.text}"
            yield Step(Phase.START, name, text, is_final=change.goes_back)
        if NGINX_UNIT in stale:
            yield Step(Phase.RESTART_OTHERS, name, f"reload {NGINX_UNIT}", units=[NGINX_UNIT])
            stale |= set(units) - {BACKUP_UNIT}
        elif NGINX_UNIT in running and machine in self._software_targets and self._options.software.upgrades:
            yield Step(Phase.RESTART_OTHERS, name, f"reload {NGINX_UNIT}, if that release needs it")
        if surplus := [unit for unit in preview.surplus if unit != BACKUP_UNIT]:
            yield Step(Phase.START, name, f"stop {', '.join(surplus)}, whose clients will reconnect")
        if restarting := [unit for unit in units if unit in stale - {NGINX_UNIT}]:
            restarts_node = machine.role is Role.NODE and restarting != [BACKUP_UNIT]
            phase = Phase.RESTART_NODES if restarts_node else Phase.RESTART_OTHERS
            change = self._rollout.change_by_starting(name, restarting)
            text = f"restart {', then '.join(restarting)}{change.text}"
            yield Step(phase, name, text, is_final=change.goes_back, units=restarting)
        if facts and machine.role is Role.CLIENT:
            if not facts["may_read_keys"]:
                yield Step(Phase.ADMIT_USERS, name, f"add {facts['user']} to the group raftd")
            yield Step(Phase.CHECK_CLIENTS, name, "check that it can reach the cluster")
        if facts and BACKUP_UNIT in units:
            yield Step(Phase.CHECK_BACKUP, name, "check that the backup works")

    def _renewal_steps(self, machine: Machine) -> Iterator[Step]:
        name = machine.name
        renewer = self._description.renew_on
        renewals = self._observation.inspection.renewals
        if (renewal := renewals.get(name)) is None:
            return
        phase = Phase.ARRANGE_RENEWAL
        if name != renewer and renewal["has_ca_keys"]:
            yield Step(phase, name, "stop renewing, and delete the CA keys", is_final=not renewer)
        if not renewer and renewal["accepted_keys"]:
            yield Step(phase, name, "remove the SSH key used for renewals")
        if renewer not in renewals:  # if that machine is unreachable, its key stays authorized
            return
        will_change = self._observation.retiring or self._recovers_revocations
        is_incomplete = not renewals.keys() <= set(renewals[renewer]["renewed"])
        is_outdated = (
            will_change
            or is_incomplete
            or renewals[renewer]["working_with"] != self._observation.renewal_digest
        )
        if renewal["login_keys"] != [renewals[renewer]["key"]]:
            yield Step(phase, name, f"accept renewals from {renewer}")
        if name == renewer and is_outdated:
            yield Step(phase, name, "renew all certificates now and daily, using the CA keys")

    # What was seen

    def _requires_auth(self) -> bool:
        return bool(self._observation.last_seen.requires_auth) and not self._options.accepts_open

    def _is_set_up(self, machine: Machine) -> bool:
        """False if a machine's enabled services are known to differ from those in its folder."""
        if (facts := self._facts.get(machine.name)) is None:
            return True
        units = (facts["units"][unit] for unit in expected_units(machine, self._description))
        has_surplus = bool((self._preview(machine) or Reply()).surplus)
        return facts["is_configured"] and all(unit["is_enabled"] for unit in units) and not has_surplus

    def _nginx_machine_facts(self) -> dict[str, Facts]:
        """Return the facts of the machines that are to run NGINX, by name."""
        proxies = self._description.of(Role.PROXY) if self._description.nginx else ()
        return {proxy.name: self._facts[proxy.name] for proxy in proxies if proxy.name in self._facts}

    def _preview(self, machine: Machine) -> Reply | None:
        """Return a machine's preview; None if its installation is broken and is about to be replaced."""
        preview = self._observation.previews.get(machine.name)
        return None if preview and not preview.node and machine in self._software_targets else preview

    def _node_state(self, node: Machine) -> str:
        preview = self._preview(node)
        claim = self._observation.claims.get(node.name)
        if preview and preview.node:
            return preview.node
        return MEMBER if claim and claim["has_data"] else EMPTY

    def _running_peer_urls(self) -> list[str]:
        cluster = self._observation.cluster
        return [url for member in cluster.members if member.id in cluster.nodes for url in member.peer_urls]

    def _peer_urls_by_member(self) -> dict[str, Sequence[str]] | None:
        """Return the members' peer URLs by name; None unless there is one cluster, and it has a leader."""
        cluster = self._observation.cluster
        if (
            cluster.leader is None
            or len({report.table.cluster_id for report in cluster.nodes.values()} - {0}) > 1
        ):
            return None
        return {
            member.name or member.expected_name: member.peer_urls for member in cluster.leader.table.members
        }
