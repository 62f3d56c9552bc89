"""When a delivery takes the backup for working."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from clientctl.tools.machines.system_python import uploader
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.machines.verify import verification
from raftd.shared.pb.table_pb2 import ServerReport
from tests.support.waiting import BOUND_S

STARTING = {"age_s": None, "has_own_interval": False, "restarts": 0, "has_stopped": False}


def check(*states, said="", wait_s=BOUND_S, cluster_age_s=10**6):
    replies = (STARTING | state for state in states)
    machine = SimpleNamespace(
        call=lambda function, **_: next(replies) if function is uploader.state else said
    )
    verification.check_backup(Path("certs/p1"), machine, time.monotonic() - cluster_age_s, wait_s, print)


def test_an_uploader_may_fail_once_but_not_again_and_again(monkeypatch):
    monkeypatch.setattr(verification, "POLL_S", 0)
    check({"restarts": 7}, {"restarts": 8}, {"restarts": 8, "age_s": 1})
    with pytest.raises(Refused, match=r"another cluster.*certs/p1/backup.env"):
        check({}, {"restarts": 2}, said="give another URL, or --new-timeline")


def test_the_backup_must_be_current_and_newer_than_the_cluster():
    check({"age_s": 3000, "has_own_interval": True})
    for age_s, cluster_age_s in ((3000, 10**6), (299, 0)):
        with pytest.raises(Refused, match=r"is not up to date.*disk full"):
            check({"age_s": age_s}, said="disk full", wait_s=0, cluster_age_s=cluster_age_s)


@pytest.mark.parametrize(("ages_ms", "requests"), [([None, 10**12, 4000], 3), ([0], 1), ([None], 5)])
async def test_a_delivery_ends_once_doctor_would_find_the_backup(
    autojump_clock, monkeypatch, ages_ms, requests
):
    """The last report is repeated. Servers that never report do not hold the delivery up for long."""
    asked = []

    async def fetch_cluster_status(client):
        asked.append(ages_ms[min(len(asked), len(ages_ms) - 1)])
        return SimpleNamespace(servers=lambda: [("p1", ServerReport(backup_age_ms=asked[-1]))])

    monkeypatch.setattr(verification, "fetch_cluster_status", fetch_cluster_status)
    await verification.until_backup_is_reported(None, 4.5 * verification.POLL_S)
    assert len(asked) == requests
