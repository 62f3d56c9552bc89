"""Runs whole deliveries, with the real offers, plans and fallback, on machines that are dictionaries."""

from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from clientctl.tools.machines import delivery
from clientctl.tools.machines.apply import fallback
from clientctl.tools.machines.observe import attempts, offers
from clientctl.tools.machines.observe.offers import Choice
from clientctl.tools.machines.observe.preflight import expected_units
from clientctl.tools.machines.observe.software import Kind, Software
from clientctl.tools.machines.plan.planning import Options
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.machines.verify import verification
from clientctl.tools.members.steps import Blocked
from tests.unit.clientctl.machines.observations import DESCRIPTION, MACHINES, NODES, OLD, observed, stored

RELEASES = {name: OLD | {"name": name} for name in ("1.1.0-a", "1.2.0-b", "1.3.0-c")}
A, B, C = RELEASES


class Cluster:
    """All machines begin on A. It also takes the place of `Logins`.

    `crashes` and `hangs` have pairs of a unit and a release. `pending` has the units whose settings have
    changed in the directory, and such a unit exits if it starts with them. `started` has the pairs that the
    last delivery has tried.
    """

    def __init__(self, directory, monkeypatch, backup_on="p1"):
        self._description = replace(DESCRIPTION, backup_on=backup_on)
        units = [unit for name in MACHINES for unit in self._units_on(name)]
        self.directory, self._monkeypatch = directory, monkeypatch
        self.installed = dict.fromkeys(MACHINES, A)
        self.stored = {name: {A} for name in MACHINES}
        self.records = dict.fromkeys(MACHINES)
        self.running = dict.fromkeys(units, A)
        self.crashes, self.hangs, self.pending, self.started = set(), set(), set(), []
        self.is_backup_down = False
        self._invocations, self._numbers, self._written = dict.fromkeys(units, "1"), count(2), set()
        for module, stand_ins in {
            delivery: {
                "claims": Mock(),
                "remote": Mock(ask=self._ask, Reply=Reply),
                "read_folder": lambda _: {},
                "observe": self._observe,
                "until_healthy": self._until_healthy,
            },
            fallback: {"format_level_for": lambda *_, **__: 0},
            verification: {
                "check_backup": self._check_backup,
                "until_backup_is_reported": AsyncMock(),
                "until_proxy_serves": self._until_proxy_serves,
            },
        }.items():
            for name, stand_in in stand_ins.items():
                monkeypatch.setattr(module, name, stand_in)

    def upgrade(self, release, *, is_confirmed=True):
        """Like `roll_back`, returns the failures as one text."""
        software = Software(Path("archive"), Kind.ARCHIVE, b"x", RELEASES[release])
        self._monkeypatch.setattr(offers, "read_software", lambda *_, **__: software)
        attempts.record(self.directory)
        failures = self._deliver(Choice(upgrades=True, is_pure=False), is_confirmed)
        if is_confirmed and not failures:
            attempts.forget(self.directory)
        return failures

    def roll_back(self):
        return self._deliver(Choice(rolls_back=True, is_pure=False), is_confirmed=True)

    def on(self, release):
        return [name for name, installed in self.installed.items() if installed == release]

    def _deliver(self, choice, is_confirmed):
        self.started, seen = [], self._seen()
        offer = offers.offer_for(choice, seen.servers, self.directory, has_new_machines=False)
        self._monkeypatch.setattr(delivery.observation, "observe", lambda *_: replace(seen, software=offer))
        folders = Mock(description=self._description, in_service=lambda: self._description)
        folders.certificates.directory = self.directory
        made = _Delivery(folders, self, 0, Mock(), Options(choice, records_attempt=choice.upgrades))
        if is_confirmed and not made.plan.refusal:
            made.apply()
        return "\n".join(text for outcome in made.outcomes.by_name.values() for text in outcome.failures)

    def _units_on(self, name):
        return expected_units(MACHINES[name], self._description)

    def _seen(self):
        seen = observed(description=self._description)
        for name, facts in seen.inspection.facts.items():
            units = self._units_on(name)
            facts |= {
                "release": self.installed[name],
                "releases": stored(*map(RELEASES.get, self.stored[name])),
                "last_upgrade": self.records[name],
                "running": [unit for unit in units if self.running[unit]],
            }
            facts["units"] = {
                unit: {
                    "release": self.running[unit],
                    "invocation": self._invocations[unit],
                    "is_enabled": True,
                }
                for unit in units
            }
            changed = [unit for unit in units if unit in self.pending]
            stopped = [unit for unit in units if not self.running[unit]]
            seen.previews[name] = seen.previews[name]._replace(stopped=stopped, stale=changed, files=changed)
        return seen

    # The machines

    def open(self, machines):
        pass

    def loss(self):
        return ""

    def each(self, function, machines):
        return list(map(function, machines))

    def to(self, machine):
        def call(function, **given):
            return self._call(machine.name, function.__name__, given)

        return SimpleNamespace(name=machine.name, call=call)

    def _call(self, name, function, given):
        match function:
            case "can_run":
                return True
            case "installed_release":
                return self.installed[name]
            case "running_releases":
                return {unit: self.running[unit] for unit in self._units_on(name) if self.running[unit]}
            case "exits":
                return {
                    it: "exit" for it, id_ in given["invocations"].items() if self._invocations[it] != id_
                }
            case "stop":
                self.running |= dict.fromkeys(given["units"], "")
            case "restore_settings":
                undone = self._written.intersection(self._units_on(name))
                self._written -= undone
                return sorted(undone)
            case "switch" | "install":
                self.installed[name] = given["name"]
                self.stored[name].add(given["name"])
                self.records[name] = given["upgrade"] or self.records[name]
        return None

    def _ask(self, connection, request, identity, files, outdated):
        units, started = self._units_on(connection.name), {}

        def stale():
            running = filter(self.running.get, units)
            return [it for it in running if outdated.get(it) == self._invocations[it] or it in self._written]

        if request == "install":
            self._written |= self.pending.intersection(units)
        for unit in {"start": [it for it in units if not self.running[it]], "restart": stale()}.get(
            request, ()
        ):
            self.started.append(pair := (unit, self.installed[connection.name]))
            fails = pair in self.crashes or unit in self._written
            self.running[unit] = "" if fails else pair[1]
            started[unit] = self._invocations[unit] = "" if fails else str(next(self._numbers))
            if fails:
                return Reply(error=f"{unit} failed to start", started=started)
        return Reply(stale=stale(), started=started)

    # The cluster

    def _serves(self, unit):
        return bool(self.running[unit]) and (unit, self.running[unit]) not in self.hangs

    async def _observe(self, client):
        if len(unhealthy := [name for name in NODES if not self._serves(f"raftd@{name}")]) > 1:
            raise Blocked("no leader is responding")
        return SimpleNamespace(unhealthy_names=unhealthy, leader="n3")

    async def _until_healthy(self, client, wait_s, check):
        check()
        with suppress(Blocked):
            if not (state := await self._observe(client)).unhealthy_names:
                return state
        raise Blocked("a node did not catch up")

    async def _until_proxy_serves(self, client, proxy, wait_s, check):
        check()
        if not self._serves("proxyd"):
            raise Blocked(f"{proxy.name} does not serve")

    def _check_backup(self, *_):
        if self.is_backup_down:
            raise verification.UploaderFails("the backup does not work")


class _Delivery(delivery.Delivery):
    """Leaves out the directory, the members and the clients."""

    _check_directory = _record_observation = _record_last_seen = lambda *_: None
    _change_members = _check_client = _operator_client = lambda *_: None

    def _check_servers(self):
        self._wait_until_healthy()

    def _install_folders(self, machines):
        self._send_to_each(delivery.Request.INSTALL, machines)
