"""What each machine returns to when a server fails. `tests/e2e/machines/test_failed_changes.py` has real
machines."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from clientctl.main import run
from clientctl.tools.machines.apply import fallback
from clientctl.tools.machines.observe.offers import Choice, Offer
from clientctl.tools.machines.observe.preflight import server_unit
from clientctl.tools.machines.plan.outcomes import CLUSTER, Outcomes
from clientctl.tools.machines.raftd_python import receiver
from clientctl.tools.machines.system_python import undoing
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, Systemd
from tests.support.programs import TESTS
from tests.unit.clientctl.machines.observations import MACHINES, NEW, OLD, observed, stored

A, B = OLD["name"], NEW["name"]
RECORD = {"before": A, "after": B, "number": 1, "others": []}


class Machines:
    """All have installed B, and run A, unless a test changes that. `actions` has what was done to them."""

    def __init__(self, seen):
        self.seen, self.actions, self.exited, self.lost = seen, [], set(), set()
        self.outcomes = Outcomes(MACHINES)
        self.installed = dict.fromkeys(MACHINES, B)
        self.running = {name: [] if name == "app" else [A] for name in MACHINES}

    def each(self, function, machines):
        return list(map(function, machines))

    def to(self, machine):
        if machine.name in self.lost:
            raise Refused("the SSH connection was lost")
        return SimpleNamespace(call=lambda function, **given: self._call(machine.name, function, given))

    def _call(self, name, function, given):
        match function.__name__:
            case "installed_release":
                return self.installed[name]
            case "running_releases":
                return {server_unit(MACHINES[name]): release for release in self.running[name]}
            case "exits":
                return dict.fromkeys(self.exited & given["invocations"].keys(), "exit status 1")
            case "stop":
                self.running[name] = []
            case "switch":
                self.installed[name] = given["name"]
            case "restore_settings":
                return []
        self.actions.append(f"{function.__name__} {name}")
        return None

    def fall_back(self, started, choice=Choice(upgrades=True)):  # noqa: B008 (it is immutable)
        """`started` has the `started` of each machine's reply."""
        made = fallback.Fallback(
            self.seen,
            choice,
            self,
            self.outcomes,
            lambda machine: self.actions.append(f"start {machine.name}"),
        )
        for name, invocations in started.items():
            self.running[name] = [self.installed[name]] * any(invocations.values())
            made.watch(MACHINES[name], invocations)
        made.run()
        return "".join(self.outcomes.by_name[CLUSTER].failures)

    def on(self, release):
        return [name for name, installed in self.installed.items() if installed == release]


@pytest.fixture
def machines(monkeypatch):
    monkeypatch.setattr(fallback, "format_level_for", lambda *_, **__: 10)
    return Machines(observed(software=Offer(NEW, upgrade=RECORD)))


@pytest.mark.parametrize("invocation", ["", "2"], ids=["at its start", "later"])
def test_the_server_that_has_exited_returns_first(machines, invocation):
    machines.exited = {"raftd@n2"}
    advice = machines.fall_back({"n2": {"raftd@n2": invocation}})
    assert machines.actions[:3] == ["stop n2", "switch n2", "start n2"]
    assert machines.actions[3:] == ["switch n1", "switch n3", "switch p1", "switch app"]
    assert (machines.on(B), f"no server is left on {B}" in advice) == ([], True)


def test_a_server_that_runs_is_left_alone(machines):
    advice = machines.fall_back({"n1": {"raftd@n1": "2"}})
    assert (machines.on(B), [it for it in machines.actions if not it.startswith("switch")]) == (["n1"], [])
    assert "remains on n1; run `clientctl deliver --rollback`" in advice


def test_one_exit_of_the_uploader_is_no_failure(machines):
    machines.exited = {BACKUP_UNIT}
    machines.fall_back({"p1": {"proxyd": "2", BACKUP_UNIT: "2"}})
    assert machines.on(B) == ["p1"]


@pytest.mark.parametrize(("level", "returns"), [(10, True), (11, False)])
def test_a_node_returns_only_to_a_release_that_reads_its_data(machines, monkeypatch, level, returns):
    monkeypatch.setattr(fallback, "format_level_for", lambda *_, **__: level)
    machines.fall_back({"n2": {"raftd@n2": ""}})
    assert (machines.installed["n2"] == A, "stop n2" in machines.actions) == (returns, returns)
    assert ("format level 11" in str(machines.outcomes.by_name["n2"].failures)) != returns
    assert set(machines.on(B)) <= {"n2"}, "the others prove that they can, by running it"


def test_a_machine_that_does_not_answer_is_not_reported_as_returned(machines):
    machines.lost = {"n3"}
    assert "remains on n3;" in machines.fall_back({"n2": {"raftd@n2": ""}})
    assert machines.outcomes.by_name["n3"].failures == ["could not go back: the SSH connection was lost"]


def test_a_machine_that_the_plan_leaves_alone_is_not_touched(machines):
    machines.outcomes.dropped.add("app")
    machines.fall_back({"n2": {"raftd@n2": ""}})
    assert machines.on(B) == ["app"]


def test_a_resumed_upgrade_returns_to_where_it_began(machines):
    for facts in machines.seen.inspection.facts.values():
        facts |= {"release": B, "releases": stored(NEW, OLD)}
    machines.seen.inspection.facts["n2"]["units"]["raftd@n2"]["release"] = ""
    machines.fall_back({"n2": {"raftd@n2": ""}})
    assert machines.on(B) == []


@pytest.mark.parametrize("choice", [Choice(), Choice(upgrades=True)])
def test_wrong_settings_do_not_undo_a_finished_upgrade(machines, choice):
    for facts in machines.seen.inspection.facts.values():
        facts |= {"release": B, "releases": stored(NEW, OLD), "last_upgrade": RECORD}
        for unit in facts["units"].values():
            unit["release"] = B
    advice = machines.fall_back({"n2": {"raftd@n2": ""}}, choice)
    assert (machines.actions, "rollback" in advice) == ([], False)


@pytest.mark.parametrize(("failing", "returned"), [("n1", ["n1", "n2"]), ("n3", [])])
def test_a_plain_delivery_blames_the_release_only_if_the_restart_has_changed_it(machines, failing, returned):
    """apt has installed B on n1 and n2."""
    machines.seen = replace(machines.seen, software=Offer(OLD))
    machines.installed = dict.fromkeys(MACHINES, A) | {"n1": B, "n2": B}
    for name in ("n1", "n2"):
        machines.seen.inspection.facts[name] |= {"release": B, "releases": stored(NEW, OLD)}
    machines.fall_back({failing: {f"raftd@{failing}": ""}}, Choice())
    assert [action.split()[1] for action in machines.actions if action.startswith("switch")] == returned


@pytest.fixture
def service(tmp_path, monkeypatch):
    """The properties of a proxyd that runs with the file proxyd.toml."""
    shown = {"ActiveState": "active", "InvocationID": "1"}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(undoing, "root", lambda: str(tmp_path))
    monkeypatch.setattr(Systemd, "show", lambda _, unit, name: shown[name])
    Path("proxyd.toml").write_text("first")
    return shown


def change(text):
    undoing.keep_settings(systemd := Systemd(undoing.root()), "proxyd", [Path("proxyd.toml")])
    systemd.mark_stale("proxyd")
    Path("proxyd.toml").write_text(text)


@pytest.mark.parametrize(
    ("invocation", "exited", "expected"),
    [("1", [], "first"), ("2", ["proxyd"], "first"), ("2", [], "third")],
    ids=["waits for its restart", "has failed", "runs with the change"],
)
def test_the_settings_that_a_service_ran_with_are_put_back(service, invocation, exited, expected):
    change("second")
    change("third")
    service["InvocationID"] = invocation
    undoing.restore_settings({"proxyd": "1"}, exited)
    assert (Path("proxyd.toml").read_text(), Systemd(undoing.root()).is_stale("proxyd")) == (expected, False)


def test_a_later_failure_does_not_undo_settings_that_have_worked(service):
    change("second")
    service["InvocationID"] = "3"
    assert undoing.restore_settings({"proxyd": "2"}, ["proxyd"]) == []


def test_the_endpoints_of_former_machines_are_not_put_back(service, made, tmp_path):
    def install():
        receiver.Receiver(receiver.read_folder(made / "p1"), str(tmp_path)).install(updates=True)

    install()
    assert run(["setup", f"--dir={made}", "--proxy=p2=10.0.0.9", "--node=n4=10.0.0.14"]) == 0
    before = (path := tmp_path / "etc/raftd/clientctl.toml").read_text()
    install()
    undoing.restore_settings({BACKUP_UNIT: "1"}, [BACKUP_UNIT])
    assert path.read_text() != before


def test_the_stored_format_of_former_settings(service):
    (records := Systemd(undoing.root()).records).mkdir(parents=True)
    (TESTS / "releases/former-settings.json").copy(records / "proxyd.former.json")
    assert undoing.restore_settings({"proxyd": "1"}, ["proxyd"]) == ["proxyd.toml"]
    assert Path("proxyd.toml").read_text() == 'log-level = "info"\n'
