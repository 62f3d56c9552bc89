"""Runs `bench` on a cluster's client machine, and causes the faults that it asks for, over the SSH access
that `clientctl setup` has recorded."""

import json
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click
import trio

from bench import config
from bench.live.observation import CUE
from bench.signals import at_signal
from bench.trials.faults import display_name
from clientctl.cli.machines.plans import is_interactive
from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.certificates.issuing import CertificateDirectory
from clientctl.tools.machines.describe.description import DescriptionFile
from clientctl.tools.machines.describe.preparation import MachineFolders
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.operator_client import operator_client, refresh_operator
from clientctl.tools.machines.observe.preflight import server_unit
from clientctl.tools.machines.ssh.logins import Logins, logins
from clientctl.tools.machines.system_python import faults
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.reconciliation import until_healthy
from clientctl.tools.members.steps import Blocked
from raftd.shared.tls.identity import Role

_BENCH = "/opt/raftd/venv/bin/raftd-bench"


class Order(NamedTuple):
    """What to run over SSH. `arguments` are passed to `raftd-bench` on the client machine, which then
    requests `trials` trials of each of the `faults`."""

    directory: Path
    arguments: Sequence[str]
    prefix: str | None
    faults: Sequence[str]
    trials: int
    is_confirmed: bool


def run_over_ssh(order: Order) -> object:
    """Run the command on the client machine, and return the document that it has written. Raises
    ClickException."""
    try:
        file = DescriptionFile(order.directory)
        if not file.exists:
            raise CertificatesRefused(
                f"{file.path} does not exist; set --dir to the directory that `clientctl setup` created"
            )
        description = file.description()
        folders = MachineFolders(
            CertificateDirectory(order.directory), description, description.certificate_days
        )
        refresh_operator(folders.certificates)
        with logins(description.ssh_key, _say) as connections:
            return _Run(order, folders, connections).run()
    except (CertificatesRefused, Refused, Blocked, OSError, ValueError) as error:
        raise click.ClickException(str(error)) from None


class _Run:
    """One benchmark run that is driven over SSH. Methods may raise Refused or Blocked."""

    def __init__(self, order: Order, folders: MachineFolders, connections: Logins) -> None:
        self._order = order
        self._folders = folders
        self._logins = connections
        self._nodes = {node.name: node for node in folders.description.of(Role.NODE)}
        self._failed_node: Machine | None = None
        self._is_interrupted = False

    def run(self) -> object:
        order, description = self._order, self._folders.description
        client = next((machine for machine in description.of(Role.CLIENT) if machine.ssh), None)
        if client is None:
            raise Refused("the load needs a client machine with SSH; add one with `clientctl setup --client`")
        self._logins.open(description.machines)
        connection = self._logins.to(client)
        argv = [_BENCH, *order.arguments, f"--prefix={order.prefix or f'{client.name}/'}", "--json=-"]
        # Pass --cues even if it is empty, so that only this side prints a summary.
        argv.append(f"--cues={','.join(order.faults)}")
        if order.faults:
            self._confirm()
            argv.append(f"--trials={order.trials}")
        _say(f"Running the load on {client.name}.")
        timeout_s = config.OVER_SSH_S + config.OBSERVATION_WAIT_S * order.trials * len(order.faults)

        def stop_load() -> None:
            self._is_interrupted = True
            with suppress(Refused):  # the call below reports a lost connection
                connection.call(faults.stop_load)

        try:
            with at_signal(lambda: threading.Thread(target=stop_load, daemon=True).start()):
                output = connection.call(
                    faults.run_load, timeout_s=timeout_s, progress=self._on_line, argv=argv
                )
        finally:
            self._heal()
        if not output.startswith("{"):
            if self._is_interrupted:
                raise Refused("interrupted before anything was measured")
            raise Refused(f"raftd-bench failed on {client.name}")
        if order.faults and not self._is_interrupted:
            try:
                self._wait_for_spare_member()
            except Blocked as blocked:  # still return the results
                _say(f"After the last fault, {blocked}; run `clientctl doctor`.")
        return json.loads(output)

    def _confirm(self) -> None:
        for node in self._nodes.values():
            if not node.ssh:
                raise Refused(
                    f"{node.name} has no SSH access, so a fault cannot be caused there if it is the leader"
                )
            self._logins.to(node)  # raises if the login has failed
        self._wait_for_spare_member(timeout_s=0)
        if not self._order.is_confirmed:
            verbs = ", then ".join(display_name(fault) for fault in self._order.faults)
            cluster, times = self._folders.description.cluster, self._order.trials
            question = (
                f"This will {verbs} the leader of {cluster}, {times} time{'s' * (times != 1)}. Every "
                "client's writes will stall for a moment. Continue?"
            )
            if not is_interactive():
                raise Refused("nothing was done; confirm the faults in a terminal, or with --yes")
            if not click.confirm(question, err=True):
                raise Refused("nothing was done")

    def _wait_for_spare_member(self, timeout_s: float = config.FAILOVER_STEADY_S) -> None:
        try:
            state = trio.run(until_healthy, operator_client(self._folders, self._logins), timeout_s)
        except Blocked as blocked:
            raise Blocked(f"the cluster cannot spare a member: {blocked}") from None
        if len(state.members) < 3 or any(member.has_alarm for member in state.members):
            raise Blocked("the cluster cannot spare a member: it needs at least three voters and no alarms")

    def _on_line(self, line: str) -> None:
        if not line.startswith(CUE):
            _say(line)
            return
        name, fault = json.loads(line.removeprefix(CUE))
        self._heal()
        if fault:
            if name not in self._nodes or fault not in self._order.faults:
                raise Refused(f"the leader {name} is not a node of {self._order.directory}")
            self._wait_for_spare_member()
            if self._is_interrupted:
                return
            self._failed_node = node = self._nodes[name]
            _say(f"{name}: {display_name(fault)}")
            self._logins.to(node).call(faults.harm, unit=server_unit(node), fault=fault)

    def _heal(self) -> None:
        if (node := self._failed_node) is None:
            return
        self._failed_node = None
        try:
            self._logins.to(node).call(faults.heal, unit=server_unit(node))
        except Refused as refused:
            _say(
                f"{node.name}: {refused}; a timer on that machine will restore it within "
                f"{faults.HEAL_AFTER_S} s"
            )


def _say(line: str) -> None:
    click.echo(line, err=True)
