"""What a node cannot read, or has not heard yet, is not taken for absent."""

import errno
import os
from pathlib import Path

import pytest
import trio

import raftd
from clientctl.client import Client
from raftd.duties import alarms
from raftd.image import bitnami, volumes
from raftd.lifecycle.restored_cluster import refuse_overlooked_restore
from raftd.options import NodeConfiguration
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2
from raftd.store import StoreRefused
from raftd.store.files.directory import LOG_FILE
from tests.support.methods import MAINTENANCE
from tests.support.nodes.serving import serving
from tests.support.nodes.users import error_of
from tests.support.waiting import BOUND_S


@pytest.fixture(params=[errno.EACCES, errno.EIO])
def unreadable(request, tmp_path, monkeypatch):
    """The default directory of etcd's restore. No file mode would keep root out."""
    directory, stat = tmp_path / "default.etcd", os.stat

    def failing_stat(path, **options):
        if str(path).startswith(f"{directory}/"):
            raise OSError(request.param, os.strerror(request.param), str(path))
        return stat(path, **options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "stat", failing_stat)
    return directory


def test_only_a_node_with_data_starts_beside_a_possible_restore(unreadable):
    node = NodeConfiguration()
    with pytest.raises(StoreRefused, match=f"--data-dir {unreadable}"):
        refuse_overlooked_restore(node)
    node.directory.mkdir()
    (node.directory / LOG_FILE).touch()
    refuse_overlooked_restore(node)


def test_the_image_does_not_pass_over_what_it_cannot_read(unreadable, monkeypatch):
    monkeypatch.setattr(bitnami, "CONFIGURATION_FILE", f"{unreadable}/etcd.yaml")
    assert bitnami.has_configuration_file()
    assert volumes.has_data(unreadable / "data")


def test_no_code_of_the_node_relies_on_path_exists():
    """It hides errors since Python 3.14; `raftd.shared.existence` does not."""
    sources = Path(raftd.__file__).parent.rglob("*.py")
    assert [source.name for source in sources if b".exists()" in source.read_bytes()] == []


async def test_a_node_that_has_just_started_does_not_hide_an_alarm(tmp_path, monkeypatch):
    may_report, report = trio.Event(), alarms.Alarms._report

    async def report_late(self, leader):
        await may_report.wait()
        self.space_alarm.set_manually(raised=True)
        await report(self, leader)

    monkeypatch.setattr(alarms.Alarms, "_report", report_late)
    monkeypatch.setattr(alarms, "FIRST_REPORTS_S", BOUND_S)
    async with serving(tmp_path, 2) as members:
        leader = await members.leader()
        for member in members.all:
            table = await Client([member.address], timeout=BOUND_S).leader_table(member.address)
            assert not table.HasField("alarms")
        for early in (
            leader.call(MAINTENANCE["Alarm"], rpc_pb2.AlarmRequest(), timeout=0.1),
            leader.put(b"key", b"value", timeout=0.1),
        ):
            code, _ = await error_of(early)
            assert code in (errors.UNAVAILABLE, errors.DEADLINE_EXCEEDED)
        may_report.set()
        assert await error_of(leader.put(b"key", b"value")) == errors.NO_SPACE
        assert len((await leader.call(MAINTENANCE["Alarm"], rpc_pb2.AlarmRequest())).alarms) == 1
        assert await leader.get(b"key") is None


async def test_a_voter_that_never_reports_its_alarms_only_delays_writes(tmp_path, monkeypatch):
    async def never_report(self, leader):
        await trio.sleep_forever()

    monkeypatch.setattr(alarms.Alarms, "_report", never_report)
    async with serving(tmp_path, 2) as members:
        leader = await members.leader()
        await leader.put(b"key", b"value")
        assert not (await leader.call(MAINTENANCE["Alarm"], rpc_pb2.AlarmRequest())).alarms
