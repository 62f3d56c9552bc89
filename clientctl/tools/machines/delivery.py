"""Delivers the folders to their machines, and changes the running cluster to match the description.

Each stage begins with what the machines and the cluster report, so running it again resumes it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tools.certificates.issuing import OPERATOR
from clientctl.tools.machines import remote, renewal
from clientctl.tools.machines.checks import Inspection, inspect, shared_destinations
from clientctl.tools.machines.configuration import peer_url, proxy_url
from clientctl.tools.machines.description import Machine
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.installation import Choice, Installation
from clientctl.tools.machines.operator_client import operator_client
from clientctl.tools.machines.outcomes import CLUSTER, Outcome
from clientctl.tools.machines.preparation import MachineFolders
from clientctl.tools.machines.raftd_python.receiver import (
    BACKUP_UNIT,
    JOINING,
    LEFT_ALONE,
    MEMBER,
    read_folder,
)
from clientctl.tools.machines.ssh.logins import Logins
from clientctl.tools.machines.system_python import installer
from clientctl.tools.machines.system_python.host import Refused, read_text
from clientctl.tools.machines.users import enable_auth
from clientctl.tools.members.reconciliation import (
    POLL_S,
    Action,
    Blocked,
    Step,
    expel,
    observe,
    reconcile,
    until_healthy,
)
from clientctl.tools.members.survey import Problem, survey
from raftd.shared.lineage import differ
from raftd.shared.tls.identity import Role

PROXY_FOLLOWS_S: Final = 5.0
"""How long a proxy may take to find the cluster's leader by itself."""
_DONE: Final = {Action.ADD: "joined the cluster", Action.REMOVE: "removed from the cluster"}
_CONFIGURE: Final = "/opt/raftd/venv/share/raftd/configure.sh"
_ONLY_MISSING: Final = Choice()


class Delivery:
    """`wait_s` bounds each wait for the cluster. `progress` gets a line whenever a slow step begins. With
    `founds_again`, empty nodes may found a cluster although there has been one. The nodes named in
    `replaced` get new members, and their data is moved aside. With `enables_auth`, the client machines get
    users, and authentication is turned on."""

    def __init__(
        self,
        folders: MachineFolders,
        logins: Logins,
        wait_s: float,
        progress: Callable[[str], None],
        *,
        founds_again: bool = False,
        replaced: Sequence[str] = (),
        software: Choice = _ONLY_MISSING,
        enables_auth: bool = False,
    ) -> None:
        self._founds_again = founds_again
        self._replaced = replaced
        self._software = software
        self._enables_auth = enables_auth
        self._folders = folders
        self._description = folders.description
        self._logins = logins
        self._wait_s = wait_s
        self._progress = progress
        self._outcomes: defaultdict[str, Outcome] = defaultdict(Outcome)
        self._inspection = Inspection()

    def run(self) -> dict[str, Outcome]:
        """Deliver, and return the outcomes by machine. Raises CertificatesRefused or OSError.

        The checks come first, so that an invalid configuration changes no machine. The folders are installed
        before the cluster is looked at, so that revocations take effect whatever its state. No node is
        started until it is known whether a cluster exists, because empty nodes would found a second one. A
        step that is blocked skips the later steps that concern the cluster, but not the restarts of the
        other services.
        """
        self._check_directory()
        if not self._prepare_machines():
            return dict(self._outcomes)
        in_use = {machine.hosts[0] for machine in self._description.machines}
        revoked = self._folders.revoked()
        self._stop_revoked(
            machine for machine in revoked if machine.role is not Role.NODE and machine.hosts[0] in in_use
        )
        self._install()
        self._stop_revoked(machine for machine in self._folders.revoked() if machine.role is not Role.NODE)
        if self._software.upgrades:
            self._ask_all("outdate", self._description.machines)
        try:
            self._change_cluster()
        except Blocked as blocked:
            self._outcomes[CLUSTER].error = str(blocked)
        self._restart_others()
        self._admit_login_users()
        directory = self._folders.certificates.directory
        renewal.arrange(
            self._folders.in_service(), directory, self._logins, self._inspection.facts, self._outcomes
        )
        with suppress(Blocked):  # the cluster's outcome has it already
            self._check_undelivered_lists()
        return dict(self._outcomes)

    def _check_directory(self) -> None:
        certificates = self._folders.certificates
        # The operator may have added the lists of a machine without SSH to its folder.
        lists = (read_text(path) or "" for path in certificates.directory.glob("*/*.crl"))
        certificates.recover_revocations("".join(lists))
        if changes := self._folders.changes():
            names = ", ".join(dict.fromkeys(change.name for change in changes))
            raise InvalidSetup(f"the folders of {names} are out of date; run `clientctl setup` first")
        nodes = [machine.name for machine in self._description.of(Role.NODE) if machine.ssh]
        if unknown := [name for name in self._replaced if name not in nodes]:
            raise InvalidSetup(f"--replace {unknown[0]}: the nodes with SSH are {', '.join(nodes)}")

    def _prepare_machines(self) -> bool:
        """Check all machines, and install the software. Returns False if the delivery must end here."""
        in_service = self._folders.in_service()
        for machine in in_service.machines:
            self._outcomes[machine.name] = Outcome(
                [] if machine.ssh else [f"not delivered: copy its folder, and run {_CONFIGURE} FOLDER"]
            )
        self._progress("checking the machines")
        self._logins.open(in_service.machines)
        found = self._inspection = inspect(in_service, self._logins, stands_in=True)
        directory = self._folders.certificates.directory
        installation = Installation(
            self._software, self._description.machines, found.facts, self._logins, directory, self._progress
        )
        for name, reason in found.unreachable.items():
            self._outcomes[name].error = reason
        self._record(shared_destinations(self._description.machines), found)
        self._record(found.problems, found)
        self._record(installation.problems(), Inspection())
        retiring = {machine.name for machine in self._folders.retiring()}
        has_problems = any(it.failures for name, it in self._outcomes.items() if name not in retiring)
        is_running = any(
            it["state"] == "active" for own in found.facts.values() for it in own["units"].values()
        )
        if has_problems and (self._software.upgrades or not (self._folders.is_founded or is_running)):
            self._outcomes[CLUSTER].error = "nothing was changed; correct the problems, and deliver again"
            return False
        installation.run(self._outcomes)
        if self._software.upgrades and any(self._outcomes[it.name].error for it in installation.machines):
            self._outcomes[CLUSTER].error = "nothing was restarted; correct the problems, and deliver again"
            return False
        return True

    def _record(self, problems: Iterable[Problem], found: Inspection) -> None:
        """A problem ends a machine's delivery, unless `found` shows that it has been set up: it must still
        get its certificates and revocation lists."""
        for problem in problems:
            outcome = self._outcomes[problem.subject]
            if problem.subject in found.facts and found.facts[problem.subject]["is_configured"]:
                outcome.problems.append(str(problem))
            else:
                outcome.problems, outcome.error = outcome.failures, str(problem)

    def _change_cluster(self) -> None:
        """Raises Blocked."""
        is_new = not self._cluster_exists()
        if is_new:
            self._prepare_founding()
        for node in self._description.of(Role.NODE):
            if node.name in self._replaced:
                self._replace(node)
        self._start(needs_all=is_new)
        self._change_members()
        self._restart_nodes()
        self._reconnect_proxies()
        if self._enables_auth:
            names = [machine.name for machine in self._description.of(Role.CLIENT)]
            if changes := trio.run(enable_auth, self._client(), names, self._wait_s):
                self._outcomes[CLUSTER].changes += changes

    def _start(self, *, needs_all: bool) -> None:
        """Start all services. Raises Blocked if it is plain that no leader can be elected."""
        nodes, unreached = self._folders.in_service().of(Role.NODE), self._failed_nodes()
        self._ask_all("start", self._description.machines)
        # A node that SSH does not reach may be running well.
        missing = (set(self._failed_nodes()) - set(unreached)) | self._inspection.cut_off
        if missing and (needs_all or len(nodes) - len(missing) <= len(nodes) // 2):
            raise Blocked(f"it cannot serve without {', '.join(sorted(missing))}")

    def _admit_login_users(self) -> None:
        """Let whoever delivers to a client machine use `clientctl` there."""
        for machine in self._description.of(Role.CLIENT):
            outcome, facts = self._outcomes[machine.name], self._inspection.facts.get(machine.name)
            if facts and not outcome.error:
                with outcome.catching():
                    if self._logins.to(machine).call(installer.join_group, user=facts["user"]):
                        outcome.changes.append(f"added {facts['user']} to the group raftd")

    def _install(self) -> None:
        """Install the folders. If machines know of more revocations, recover those and install again."""
        certificates, machines = self._folders.certificates, self._folders.in_service().machines
        self._fail_revoked_holders()
        self._ask_all("install", machines)
        ahead = [outcome for outcome in self._outcomes.values() if outcome.lists]
        if certificates.recover_revocations("".join(text for outcome in ahead for text in outcome.lists)):
            for outcome in ahead:
                outcome.error = ""
                outcome.changes.append("recovered its revocations, which this directory lacked")
            self._fail_revoked_holders()
            self._ask_all("install", machines)

    def _fail_revoked_holders(self) -> None:
        """Only the operator knows whether such a holder has left, or has newer keys."""
        listed = {OPERATOR, *(holder.name for holder in self._description.holders)}
        for name in sorted(listed.intersection(self._folders.certificates.revoked_elsewhere())):
            self._outcomes[name].error = (
                f"revoked after this directory was copied; run `clientctl setup --remove {name}`, "
                f"or `clientctl certs renew {name}` for new keys"
            )

    def _cluster_exists(self) -> bool:
        """True if a listed node has the cluster's data. Raises Blocked if none does although there has been a
        cluster, because the nodes would found a second one when they start."""
        found = trio.run(survey, self._client())
        if found.members:
            self._folders.note_founded()
        listed = {peer_url(machine) for machine in self._folders.in_service().of(Role.NODE)}
        running = [member for member in found.members if member.id in found.nodes]
        has_data = any(outcome.node == MEMBER for outcome in self._outcomes.values())
        if has_data or any(listed.intersection(member.peer_urls) for member in running):
            return True
        if running:
            raise Blocked(
                f"not started, because the cluster runs at {running[0].peer_urls[0]}, and no listed node has "
                "its data; keep its nodes in the description, and add the new machines under other names"
            )
        if self._folders.is_founded and not self._founds_again:
            raise Blocked(
                "not started, because no listed node that answers has the cluster's data; correct the "
                "addresses, restore a backup, or give --new-cluster to begin without data"
            )
        return False

    def _prepare_founding(self) -> None:
        """Leave all nodes with the same list of founders, and let each found the cluster once. Raises
        Blocked."""
        # A node that was not reached may have the data of a cluster.
        if failed := self._failed_nodes():
            gone = [machine.name for machine in self._folders.retiring() if machine.name in failed]
            hint = f"; if {gone[0]} has no data, run `clientctl certs revoke {gone[0]}`" if gone else ""
            raise Blocked(f"not started, because a new cluster needs {', '.join(failed)}{hint}")
        # A node without SSH may have such data too, and cannot be asked, so then no node is retired.
        if all(machine.ssh for machine in self._folders.in_service().of(Role.NODE)):
            self._retire_nodes(members=())
        self._ask_all(
            "stop",
            [machine for machine in self._description.of(Role.NODE) if self._outcomes[machine.name].stale],
        )
        if waiting := [name for name, outcome in self._outcomes.items() if outcome.node == JOINING]:
            raise Blocked(
                f"not started, because {waiting[0]} waits to join an earlier cluster; stop it, and empty its "
                "data directory"
            )
        self._ask_all("found", self._description.of(Role.NODE))

    def _replace(self, node: Machine) -> None:
        """Start a node without its data, once the cluster has agreed to do without its member. Raises
        Blocked."""
        if self._outcomes[node.name].error:
            raise Blocked(f"{node.name} is not replaced, because the delivery to it has failed")
        self._progress(f"replacing {node.name}")
        trio.run(expel, self._client(), node.name, self._wait_s)
        self._ask("join", node)

    def _change_members(self) -> None:
        """Raises Blocked, after it has retired the nodes whose members are gone."""
        declared = {machine.name: peer_url(machine) for machine in self._description.of(Role.NODE)}
        former = (
            *self._folders.retiring(),
            *(machine for machine in self._folders.revoked() if machine.role is Role.NODE),
        )
        retired = {machine.name: peer_url(machine) for machine in former}

        async def change() -> None:
            await reconcile(
                self._client(),
                declared,
                retired=retired,
                timeout_s=self._wait_s,
                before=self._before_step,
                after=self._after_step,
            )

        try:
            trio.run(change)
        except Blocked:
            with suppress(Blocked):
                members = trio.run(observe, self._client()).members
                self._retire_nodes({member.name_among(retired) for member in members})
            raise
        self._folders.note_founded()
        self._retire_nodes(members=())

    async def _before_step(self, step: Step) -> None:
        self._progress(f"{step}")
        if step.action in (Action.ADD, Action.MOVE):
            (node,) = (machine for machine in self._description.machines if machine.name == step.name)
            await trio.to_thread.run_sync(self._ask, "join" if step.action is Action.ADD else "restart", node)
            if self._outcomes[node.name].error:
                raise Blocked(f"the members stay as they are until {node.name} runs")

    def _after_step(self, step: Step) -> None:
        if step.action in _DONE:
            self._outcomes[step.name].changes.append(_DONE[step.action])

    def _retire_nodes(self, members: Iterable[str]) -> None:
        """Revoke and stop the former nodes that are not among `members`, and tell the other machines."""
        remaining = set(members)
        if gone := [machine for machine in self._folders.retiring() if machine.name not in remaining]:
            for node in gone:
                self._folders.certificates.revoke(node.name)
                self._outcomes[node.name].changes.append("revoked")
            self._folders.update()
            self._ask_all("install", self._folders.in_service().machines)
        revoked = self._folders.revoked()
        self._stop_revoked(
            machine for machine in revoked if machine.role is Role.NODE and machine.name not in remaining
        )

    def _stop_revoked(self, machines: Iterable[Machine]) -> None:
        """Each is tried once only, because it may be gone for good."""
        running = [machine for machine in machines if machine.ssh]
        self._logins.open(running)
        self._ask_all("retire", running)
        for machine in running:
            self._folders.forget_destination(machine.name)
            outcome = self._outcomes[machine.name]
            if not outcome.error and LEFT_ALONE not in outcome.changes:
                with outcome.catching():
                    renewal.withdraw(machine, self._logins, outcome)
            if outcome.error:
                outcome.error = f"revoked, but not stopped, so switch it off yourself: {outcome.error}"

    def _restart_nodes(self) -> None:
        """Restart the nodes with outdated settings, each while all others are healthy. Raises Blocked."""
        nodes = self._description.of(Role.NODE)
        stale = [machine for machine in nodes if self._outcomes[machine.name].stale]
        if failed := self._failed_nodes():
            if stale:
                names = ", ".join(machine.name for machine in stale)
                raise Blocked(f"{names} must restart, which waits until {', '.join(failed)} can be reached")
            return
        leader = trio.run(until_healthy, self._client(), self._wait_s).leader
        for node in sorted(stale, key=lambda machine: machine.name == leader):
            self._progress(f"restarting {node.name}")
            self._ask("restart", node)
            if self._outcomes[node.name].error:
                raise Blocked(f"no other node restarts until {node.name} runs again")
            trio.run(until_healthy, self._client(), self._wait_s)

    def _reconnect_proxies(self) -> None:
        """Restart the proxies that do not find the cluster, as after all nodes have moved. Raises Blocked."""
        for proxy in trio.run(self._lost_proxies):
            self._ask("reconnect", proxy)
            if not proxy.ssh:
                self._outcomes[proxy.name].error = "it does not find the cluster; restart proxyd there"

    async def _lost_proxies(self) -> list[Machine]:
        """Return the proxies that answer, but follow no leader of the nodes' cluster."""
        proxies = {proxy_url(proxy): proxy for proxy in self._description.of(Role.PROXY)}
        deadline = trio.current_time() + PROXY_FOLLOWS_S
        while proxies:
            found = await survey(self._client())
            if (leader := found.leader) is None:
                break
            lost = [
                proxies[url]
                for url, report in found.proxies.items()
                if url in proxies
                and (not report.table.leader or differ(report.table.cluster_id, leader.table.cluster_id))
            ]
            if not lost or trio.current_time() >= deadline:
                return lost
            await trio.sleep(POLL_S)
        return []

    def _restart_others(self) -> None:
        """Restart proxies and the uploader where their settings have changed, until one fails."""
        for machine in self._description.machines:
            outcome = self._outcomes[machine.name]
            if outcome.stale and (machine.role is Role.PROXY or outcome.stale == [BACKUP_UNIT]):
                had_failed = bool(outcome.error)
                self._ask("restart", machine)
                if outcome.error and not had_failed:
                    return

    def _check_undelivered_lists(self) -> None:
        """Fail the servers without SSH that report another revocation list than the directory's."""
        machines = self._folders.in_service().machines
        if not (
            servers := [
                machine for machine in machines if not machine.ssh and machine.role is not Role.CLIENT
            ]
        ):
            return
        found = trio.run(survey, self._client())
        reports = {found.name_of(member): report for member, report in found.nodes.items()}
        own = {version.issuer: version for version in self._folders.certificates.list_versions()}
        for server in servers:
            is_node, outcome = server.role is Role.NODE, self._outcomes[server.name]
            report = reports.get(server.name) if is_node else found.proxies.get(proxy_url(server))
            for listed in report.revocation_lists if report else ():
                if outcome.error or (current := own.get(listed.issuer)) is None:
                    continue
                if listed.entries > current.entries:
                    outcome.error = (
                        "it has more revocations; append its .crl files to its folder's, and deliver again"
                    )
                elif (listed.issued_s, listed.entries) < (current.issued_s, current.entries):
                    outcome.error = (
                        "its revocation list is out of date, so it may accept revoked certificates"
                    )

    def _failed_nodes(self) -> list[str]:
        return [
            machine.name
            for machine in self._folders.in_service().of(Role.NODE)
            if self._outcomes[machine.name].error
        ]

    def _client(self) -> Administration:
        try:
            return operator_client(self._folders, self._logins)
        except ValueError as error:
            raise Blocked(str(error)) from None

    def _ask_all(self, action: str, machines: Iterable[Machine]) -> None:
        self._logins.each(lambda machine: self._ask(action, machine), machines)

    def _ask(self, action: str, machine: Machine) -> None:
        """Have a machine carry out an action, unless an earlier one has failed."""
        outcome = self._outcomes[machine.name]
        if outcome.error or not machine.ssh:
            return
        files = read_folder(self._folders.certificates.directory / machine.name)
        try:
            connection = self._logins.to(machine)
        except Refused as refused:
            outcome.error = str(refused)
            return
        reply = remote.ask(connection, action, f"{machine.name} of {self._description.cluster}", files)
        outcome.changes += [change for change in reply.changes if change not in outcome.changes]
        outcome.error, outcome.node, outcome.stale = reply.error, reply.node, list(reply.stale)
        outcome.lists = list(reply.lists)
