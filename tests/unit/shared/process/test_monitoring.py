"""Monitoring by HTTP, over real sockets: checks as etcd answers them, and metrics in both formats."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families as classic

from raftd.serving.process.metrics import counter, counters, gauge, histogram
from raftd.serving.process.monitoring import Check, Monitoring, Page
from raftd.serving.transport.listener import AddressInUse
from raftd.shared import errors
from raftd.shared.histogram import Histogram
from tests.support.http import get
from tests.support.waiting import BOUND_S


async def good() -> str:
    return ""


async def bad() -> str:
    return "a reason"


async def refused() -> str:
    raise errors.NO_LEADER.status()


async def slow() -> str:
    await trio.sleep_forever()
    raise AssertionError


@asynccontextmanager
async def serving(live: Mapping[str, Check], ready: Mapping[str, Check]) -> AsyncIterator[str]:
    durations = Histogram()
    for duration_s in (0.0005, 0.001, 0.0011, 100.0):
        durations.observe(duration_s)
    monitoring = Monitoring(
        live,
        ready,
        lambda: [
            gauge("etcd_server_has_leader", "A.", True),
            counters("raftd_ignored_total", "B.", "reason", {'of "them"': 3}),
            histogram("etcd_disk_wal_fsync_duration_seconds", "C.", durations),
        ],
        lambda: [counter("raftd_reads_total", "D.", 7)],
    )
    async with trio.open_nursery() as nursery:
        (address,) = await nursery.start(monitoring.serve, ["127.0.0.1:0"])
        with trio.fail_after(BOUND_S):
            yield address
        nursery.cancel_scope.cancel()


async def test_checks_are_answered_as_by_etcd() -> None:
    async with serving({"one": good, "two": good}, {"one": good, "two": bad, "three": refused}) as address:
        answer = await get(address, "/livez")
        assert (answer.status, answer.text) == (200, "ok\n")
        assert (await get(address, "/livez?verbose")).text == "[+]one ok\n[+]two ok\nok\n"
        answer = await get(address, "/readyz")
        assert answer.status == 503
        text = "[+]one ok\n[-]two failed: a reason\n[-]three failed: etcdserver: no leader\n"
        assert answer.text == text
        assert (await get(address, "/readyz?exclude=two")).status == 503
        assert (await get(address, "/readyz?exclude=two&exclude=three&exclude=unknown")).status == 200
        assert (await get(address, "/readyz/one")).status == 200
        assert (await get(address, "/readyz/two")).status == 503
        assert (await get(address, "/readyz/four")).status == 404
        assert (await get(address, "/")).status == 404
        assert (await get(address, "/livez", method="POST")).status == 405
        head = await get(address, "/livez", method="HEAD")
        assert (head.status, head.text) == (200, "")


async def test_health_matches_etcd() -> None:
    async with serving({"one": good}, {"one": good, "two": bad}) as address:
        answer = await get(address, "/health")
        assert (answer.status, answer.content_type) == (503, "application/json")
        assert answer.text == '{"health":"false","reason":"two: a reason"}'
        answer = await get(address, "/health?serializable=true")
        assert (answer.status, answer.text) == (200, '{"health":"true","reason":""}')


async def test_a_check_that_does_not_end_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.serving.process.monitoring.CHECK_TIMEOUT_S", 0.01)
    async with serving({"one": slow}, {}) as address:
        answer = await get(address, "/livez")
        assert (answer.status, answer.text) == (503, "[-]one failed: no answer within 0.01 s\n")


async def test_metrics_are_given_in_the_format_that_is_asked_for() -> None:
    async with serving({}, {}) as address:
        answer = await get(address, "/metrics")
        assert answer.content_type.startswith("text/plain; version=")
        families = {family.name: family for family in classic(answer.text)}
        assert families["etcd_server_has_leader"].samples[0].value == 1
        assert families["raftd_reads"].samples[0].value == 7
        assert families["raftd_ignored"].samples[0].labels == {"reason": 'of "them"'}
        disk = {
            it.labels.get("le"): it.value for it in families["etcd_disk_wal_fsync_duration_seconds"].samples
        }
        assert (disk["0.001"], disk["0.002"], disk["8.192"], disk["+Inf"]) == (2, 3, 3, 4)
        assert {"process_open_fds", "python_info", "raftd_loop_lag_seconds"} <= families.keys()
        answer = await get(address, "/metrics", accept="application/openmetrics-text; version=1.0.0")
        assert answer.content_type.startswith("application/openmetrics-text; version=1.0.0")
        read: Any = open_metrics
        assert {family.name for family in read(answer.text)} == families.keys()


@pytest.mark.parametrize(("is_local", "status"), [(True, 200), (False, 404)])
async def test_only_probes_and_metrics_are_served_beyond_loopback(monkeypatch, is_local, status) -> None:
    async def body() -> bytes:
        return b"a key"

    monkeypatch.setattr("raftd.serving.process.monitoring.is_loopback", lambda host: is_local)
    monitoring = Monitoring({"one": good}, {"one": good}, tuple, pages={"/status": Page("text/plain", body)})
    async with trio.open_nursery() as nursery:
        (address,) = await nursery.start(monitoring.serve, ["http://127.0.0.1:0"])
        for path in ("/livez", "/readyz", "/health", "/metrics"):
            assert (await get(address, path)).status == 200
        assert (await get(address, "/status")).status == status
        nursery.cancel_scope.cancel()


async def test_too_many_at_once_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.serving.process.monitoring.MAX_MONITORING_REQUESTS", 0)
    async with serving({}, {}) as address:
        assert (await get(address, "/metrics")).status == 503


async def test_an_address_in_use_is_named() -> None:
    async with serving({}, {}) as address:
        monitoring = Monitoring({}, {}, tuple)
        with pytest.RaisesGroup(
            pytest.RaisesExc(AddressInUse, match=f"^{address} is in use by another process$"),
            flatten_subgroups=True,
        ):
            await monitoring.serve([address])
