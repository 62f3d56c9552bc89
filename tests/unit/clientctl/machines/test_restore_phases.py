"""A restore's phases, on nodes that are directories: none begins before the last has succeeded everywhere."""

import os
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import groupby
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from clientctl.tools.machines import delivery
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.restore import application, observation
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.machines.system_python import restorer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.cluster_status import ClusterStatus
from clientctl.tools.members.steps import Blocked
from tests.unit.clientctl.machines.observations import DESCRIPTION, MACHINES, MANIFEST, NODES
from tests.unit.clientctl.machines.restoring import FILES, SNAPSHOT, Nodes, install

FILL = """
import os, shutil, sys
failing, snapshot, staged = sys.argv[1:]
os.mkdir(staged)
for file in ("data.mdb", "log.mdb"):
    shutil.copy(snapshot, f"{staged}/{file}")
sys.exit(failing == "True")
"""


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    made = install(Nodes(tmp_path / "root"), monkeypatch)
    made.systemd, made.at_hangup = Mock(), []
    monkeypatch.setattr(restorer, "Systemd", lambda _: made.systemd)
    monkeypatch.setattr(restorer, "at_hangup", made.at_hangup.append)
    monkeypatch.setattr(restorer, "progress", Mock())
    monkeypatch.setattr(restorer, "CHUNK_BYTES", 3)
    return made


class LocalLogins:
    """Calls the functions of `restorer` in this process. `steps` has the name of everything that was asked
    for. The step that is `failing` fails on n2."""

    def __init__(self, failing):
        self.steps, self._failing = [], failing

    def open(self, machines):
        pass

    def loss(self):
        return ""

    def each(self, function, machines):
        return list(map(function, machines))

    def to(self, machine):
        return SimpleNamespace(call=partial(self._call, machine.name))

    def _call(self, machine, function, timeout_s=0, progress=None, **arguments):
        is_restorers = function.__module__ == restorer.__name__
        self.steps.append(function.__name__ if is_restorers else f"{function.__name__} {arguments}")
        fails = (function.__name__, machine) == (self._failing, "n2")
        if function is restorer.stage:
            arguments["argv"] = [sys.executable, "-Sc", FILL, str(fails)]
        elif fails:
            raise Refused("it has failed")
        return function(**arguments) if is_restorers else []

    def ask(self, connection, request, identity, files, outdated):
        self.steps.append(str(request))
        if (request, self._failing) == ("restart", "proxy"):
            return Reply(error="proxyd failed to start", started={"proxyd": ""})
        return Reply(stale=["proxyd"] * (self._failing == "proxy" and identity.startswith("p1")))

    async def until_healthy(self, *_):
        self.steps.append("election")
        if self._failing == "election":
            raise Blocked("there is no leader")


def apply(nodes, monkeypatch, failing=None, seen=None, command=""):
    """Run the real `Restore`, with stand-ins for the directory, the machines and the cluster."""
    seen, logins = seen or nodes.seen(), LocalLogins(failing)
    (file := nodes.root / "snapshot").write_text("restored")
    snapshot = SNAPSHOT._replace(size_bytes=8, read_chunk=partial(restorer.read_chunk, file))
    folders = Mock(description=DESCRIPTION, in_service=lambda: DESCRIPTION, manifest=lambda: MANIFEST)
    folders.certificates.directory = nodes.root
    folders.changes = folders.retiring = folders.revoked = list
    for module, stand_ins in {
        delivery: {
            "observation": Mock(observe=lambda *_: seen, fetch_status_over_ssh=lambda *_: ClusterStatus()),
            "remote": Mock(ask=logins.ask, Reply=Reply),
            "verification": Mock(
                lost_proxies=AsyncMock(return_value=[]),
                until_backup_is_reported=AsyncMock(),
                until_proxy_serves=AsyncMock(),
            ),
            "operator_client": Mock(),
            **dict.fromkeys(("reconcile", "until_healthy", "reconcile_users"), AsyncMock(return_value=[])),
        },
        application: {
            "time": SimpleNamespace(time=lambda: 1, monotonic=time.monotonic),
            "until_healthy": logins.until_healthy,
        },
        observation: {"of_file": lambda _: snapshot, "of_node": lambda *_: {}},
        remote: {"call_installed": Mock()},
    }.items():
        for name, stand_in in stand_ins.items():
            monkeypatch.setattr(module, name, stand_in)
    options, source = (
        application.Options(enables_auth=True),
        application.Source(command, None if command else file),
    )
    restore = application.Restore(folders, logins, 0, Mock(), options, source)
    restore.apply()
    failure = "".join(restore.outcomes.by_name[CLUSTER].failures)
    return SimpleNamespace(is_done=restore.is_done, blocked=failure, steps=logins.steps, plan=restore.plan)


def test_each_step_is_done_on_all_nodes_before_the_next_begins(nodes, monkeypatch):
    order = ["discard", "receive", "stage", "stop", "switch", "start", "election", "finish"]
    steps = (step for step in apply(nodes, monkeypatch).steps if step in order)
    assert [step for step, _ in groupby(steps)] == order


def test_a_failure_after_the_data_is_in_place_undoes_nothing(nodes, monkeypatch):
    seen = nodes.seen()
    seen.previews["p1"] = seen.previews["p1"]._replace(stale=["proxyd"])
    done = apply(nodes, monkeypatch, "proxy", seen)
    assert (done.is_done, "p1 has failed" in done.blocked, "again" in done.blocked) == (True, True, False)
    assert not [step for step in done.steps if step.startswith("restore_settings")]


def test_each_node_gets_the_whole_snapshot_with_authentication(nodes, monkeypatch):
    restorer.receive(
        "n1", 1, restorer.read_chunk(nodes.root / "var/lib/raftd/n1" / FILES[0], 0)
    )  # a leftover
    assert apply(nodes, monkeypatch).is_done
    for clean_up in nodes.at_hangup:
        clean_up()
    assert (nodes.data(), nodes.data("n1.before-1")) == ({"restored"}, {"old"})
    assert [call.args[-1] for call in nodes.systemd.control.call_args_list] == [f"raftd@{it}" for it in NODES]
    assert ["auth" in call.args[-1] for call in remote.call_installed.call_args_list] == [True] * 3
    assert os.listdir(nodes.root / "var/lib/raftd/n1.restore-1") == ["record.json"]
    assert not nodes.seen().unfinished_restore


@pytest.mark.parametrize("failing", ["receive", "stage"])
def test_no_node_stops_until_all_have_their_new_data_ready(nodes, monkeypatch, failing):
    assert apply(nodes, monkeypatch, failing).blocked.startswith("no node was stopped")
    assert (nodes.data(), nodes.systemd.control.called) == ({"old"}, False)
    assert sorted(os.listdir(nodes.root / "var/lib/raftd")) == NODES


@pytest.mark.parametrize(
    ("failing", "data"),
    [("stop", {"old"}), ("switch", {"old", "restored"}), ("election", {"restored"})],
)
def test_a_later_failure_leaves_the_restore_to_be_finished(nodes, monkeypatch, failing, data):
    result = apply(nodes, monkeypatch, failing)
    assert ("unfinished" in result.blocked, "start" in result.steps) == (True, failing == "election")
    assert nodes.data() == data
    nodes.restore("", "staged a second time")
    assert nodes.data() == {"restored"}


def test_a_node_that_is_left_out_is_stopped_too(nodes, monkeypatch):
    """It has been taken out of the description, but is still a member."""
    seen = nodes.seen()
    n3 = MACHINES["n3"]
    machines = [machine for machine in seen.description.machines if machine != n3]
    seen = replace(seen, description=replace(seen.description, machines=machines), retiring=[n3])
    assert "stop {'services': ['raftd@n3']}" in apply(nodes, monkeypatch, seen=seen).steps
    assert (nodes.data("n1", "n2"), nodes.data("n3")) == ({"restored"}, {"old"})


def test_steps_that_are_repeated_leave_a_restored_node_alone(nodes):
    nodes.restore("", "restored", finishes=False)
    (record,) = restorer.volume("n1")["records"]
    nodes.systemd.reset_mock()
    restorer.stop("n1", record)
    restorer.switch("n1", record["id"])
    assert (nodes.data("n1"), nodes.data("n1.before-1")) == ({"restored"}, {"old"})
    assert not nodes.systemd.control.called


def test_each_move_is_durable_before_its_record(nodes, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    nodes.restore("", "restored", finishes=False)
    names = {path.stat().st_ino: path.name for path in nodes.root.glob("var/lib/raftd/n1*")}
    assert [names[it] for it in synced if it in names][-6:] == [
        *("n1.restore-1", "n1.before-1", "n1"),
        *("n1.restore-1", "n1", "n1.restore-1"),
    ]


def test_a_damaged_record_is_not_taken_for_none(nodes):
    nodes.restore("", "restored", finishes=False)
    (nodes.root / "var/lib/raftd/n1.restore-1/record.json").write_text("{")
    with pytest.raises(Refused, match="is damaged"):
        restorer.discard("n1")


@pytest.mark.parametrize("unreadable", [(), ("n2",), ("n2", "n3")])
def test_an_undoing_restores_the_earlier_data_with_the_newest_log(nodes, monkeypatch, unreadable):
    def of_earlier_data(_, name, directories, title, progress):
        assert directories == [f"/var/lib/raftd/{name}.before-1"]
        if name in unreadable:
            raise Refused("it is damaged")
        (file := nodes.root / f"{name}.db").write_text(name)
        snapshot = SNAPSHOT._replace(title=title, size_bytes=2, read_chunk=partial(restorer.read_chunk, file))
        return {"n1": [2, 90], "n2": [3, 11], "n3": [3, 10]}[name], snapshot

    nodes.restore("", "written")
    monkeypatch.setattr(observation, "of_earlier_data", of_earlier_data)
    monkeypatch.setattr(
        application.adoption, "with_evidence_of_auth", lambda it: replace(it, data=nodes.seen().data)
    )
    result = apply(nodes, monkeypatch, command="--undo")
    assert (result.is_done, nodes.data()) == (True, {["n2", "n3", "n1"][len(unreadable)]})
    assert (nodes.data("n1.before-1"), nodes.data("n1.before-2")) == ({"old"}, {"written"})
    assert ("may be missing the most recent writes" in str(result.plan.warnings)) == (len(unreadable) == 2)
