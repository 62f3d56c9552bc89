"""A restore's phases, on nodes that are directories: none begins before the last has succeeded everywhere."""

import os
import sys
from functools import partial
from unittest.mock import Mock

import pytest

from clientctl.tools.machines.delivery import Delivery
from clientctl.tools.machines.plan.outcomes import Outcomes
from clientctl.tools.machines.restore import application, observation
from clientctl.tools.machines.system_python import removal, restorer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.reconciliation import Blocked
from tests.unit.clientctl.machines.observations import DESCRIPTION, MACHINES, NODES
from tests.unit.clientctl.machines.restoring import FILES, SNAPSHOT, Nodes, install

FILL = """
import os, shutil, sys
failing, snapshot, staged = sys.argv[1:]
os.mkdir(staged)
for file in ("data.mdb", "log.mdb"):
    shutil.copy(snapshot, f"{staged}/{file}")
sys.exit(failing == "True")
"""
MEMBERS = [MACHINES[name] for name in NODES]


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    made = install(Nodes(tmp_path / "root"), monkeypatch)
    made.systemd, made.at_hangup = Mock(), []
    monkeypatch.setattr(restorer, "Systemd", lambda _: made.systemd)
    monkeypatch.setattr(restorer, "at_hangup", made.at_hangup.append)
    monkeypatch.setattr(restorer, "progress", Mock())
    monkeypatch.setattr(restorer, "CHUNK_BYTES", 3)
    return made


class LocalRestore(application.Restore):
    """Calls the nodes' functions in this process. The one that is `failing` fails on n2."""

    _description = DESCRIPTION

    def __init__(self, nodes, failing=None):
        (file := nodes.root / "snapshot").write_text("restored")
        self._snapshot = SNAPSHOT._replace(size_bytes=8, read_chunk=partial(restorer.read_chunk, file))
        self._seen, self._failing, self._source = nodes.seen(), failing, application.Source("")
        self._options = application.Options(enables_auth=True)
        self._record, self.plan = nodes.plan(self._seen, "")
        self._progress = self._folders = self._client = Mock()
        self._logins = Mock(each=lambda function, machines: list(map(function, machines)))
        self.outcomes, self.is_done, self._wait_s = Outcomes(NODES), False, 0

    def _call(self, function, node, **arguments):
        fails = function is self._failing and node.name == "n2"
        if function is restorer.stage:
            arguments["argv"] = [sys.executable, "-Sc", FILL, str(fails)]
        elif fails:
            raise Refused("it has failed")
        return function(node.name, **arguments)

    async def until_healthy(self, *_):
        if self._failing == "election":
            raise Blocked("there is no leader")


def apply(nodes, monkeypatch, failing=None):
    def run_phases(restore):
        try:
            for phase in (restore._stage, restore._stop, restore._switch):
                phase(MEMBERS)
            restore._await_cluster()
        except Blocked as blocked:
            restore.blocked = str(blocked)

    restore = LocalRestore(nodes, failing)
    monkeypatch.setattr(Delivery, "apply", run_phases)
    monkeypatch.setattr(application, "until_healthy", restore.until_healthy)
    monkeypatch.setattr(observation, "call_installed", Mock())
    restore.apply()
    return restore


def test_each_node_gets_the_whole_snapshot_with_authentication(nodes, monkeypatch):
    restorer.receive(
        "n1", 1, restorer.read_chunk(nodes.root / "var/lib/raftd/n1" / FILES[0], 0)
    )  # a leftover
    assert apply(nodes, monkeypatch).is_done
    for clean_up in nodes.at_hangup:
        clean_up()
    assert (nodes.data(), nodes.data("n1.before-1")) == ({"restored"}, {"old"})
    assert [call.args[-1] for call in nodes.systemd.control.call_args_list] == [f"raftd@{it}" for it in NODES]
    assert ["auth" in call.args[-1] for call in observation.call_installed.call_args_list] == [True] * 3
    assert os.listdir(nodes.root / "var/lib/raftd/n1.restore-1") == ["record.json"]
    assert not nodes.seen().unfinished_restore


@pytest.mark.parametrize("failing", [restorer.receive, restorer.stage])
def test_no_node_stops_until_all_have_their_new_data_ready(nodes, monkeypatch, failing):
    assert apply(nodes, monkeypatch, failing).blocked.startswith("no node was stopped")
    assert (nodes.data(), nodes.systemd.control.called) == ({"old"}, False)
    assert sorted(os.listdir(nodes.root / "var/lib/raftd")) == NODES


@pytest.mark.parametrize(
    ("failing", "data"),
    [(restorer.stop, {"old"}), (restorer.switch, {"old", "restored"}), ("election", {"restored"})],
)
def test_a_later_failure_leaves_the_restore_to_be_finished(nodes, monkeypatch, failing, data):
    assert "unfinished" in apply(nodes, monkeypatch, failing).blocked
    assert nodes.data() == data
    nodes.restore("", "staged a second time")
    assert nodes.data() == {"restored"}


def test_a_node_that_is_left_out_is_stopped_too(nodes):
    restore = LocalRestore(nodes)
    restore._record["nodes"] = NODES[:2]
    restore._stop(MEMBERS)
    restore._logins.to().call.assert_called_once_with(removal.stop, services=["raftd@n3"])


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
