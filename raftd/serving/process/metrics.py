"""Builds Prometheus metrics from plain counters at scrape time, so that counting is nearly free.

Programs supply their metric families, and the standard process metrics (CPU, memory, files, garbage
collection) are added here. Metrics that have an etcd equivalent use etcd's name.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, get_args

from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR, Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from raftd.serving.admission.admission import FairAdmission
from raftd.serving.process.log_output import LogOutput
from raftd.serving.process.loop_monitor import loop_monitor
from raftd.serving.transport.call_counters import Traffic
from raftd.shared.errors import CODE_NAMES, OK
from raftd.shared.histogram import Histogram
from raftd.shared.tasks.containment import Piece, contained_errors

OF_EVERY_PROCESS: Final[tuple[Collector, ...]] = (PROCESS_COLLECTOR, PLATFORM_COLLECTOR, GC_COLLECTOR)
_WHOLE_NUMBER: Final = re.compile(rb"^((?:etcd|grpc)_.* -?\d+)\.0$", re.MULTILINE)
"""A sample of one of etcd's metrics. Scripts compare these as integers, so they are written as etcd does."""


def gauge(name: str, about: str, value: float) -> Metric:
    return GaugeMetricFamily(name, about, value=value)


def counter(name: str, about: str, value: float) -> Metric:
    """Return a counter. `name` must end in "_total"."""
    return CounterMetricFamily(name, about, value=value)


def counters(name: str, about: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return one counter for each value of the label."""
    family = CounterMetricFamily(name, about, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


def gauges(name: str, about: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return one gauge for each value of the label."""
    family = GaugeMetricFamily(name, about, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


def histogram(name: str, about: str, durations: Histogram) -> Metric:
    """Return a histogram. `name` must end in "_seconds"."""
    return HistogramMetricFamily(name, about, buckets=list(durations.cumulative()), sum_value=durations.sum_s)


def histograms(name: str, about: str, label: str, values: Mapping[str, Histogram]) -> Metric:
    """Return one histogram for each value of the label."""
    family = HistogramMetricFamily(name, about, labels=[label])
    for label_value, durations in values.items():
        family.add_metric([label_value], list(durations.cumulative()), durations.sum_s)
    return family


def of_security(counted: Mapping[str, int]) -> Iterator[Metric]:
    """Return the metrics for either daemon's `Security.counters`."""
    refused = counted.get("calls_refused", 0)
    yield counter(
        "raftd_calls_refused_total",
        "Calls refused because of the caller's identity or a missing certificate.",
        refused,
    )
    about = "When a certificate in use expires, in seconds since 1970."
    yield gauges("raftd_certificate_expires_seconds", about, "certificate", _expiries(counted, "certificate"))
    about = "When the newest CA certificate in a file expires, in seconds since 1970."
    yield gauges("raftd_authority_expires_seconds", about, "authority", _expiries(counted, "authority"))


def _expiries(counted: Mapping[str, float], kind: str) -> dict[str, float]:
    return {
        name.removesuffix("_expires_s"): float(end)
        for name, end in counted.items()
        if name.endswith(f"{kind}_expires_s")
    }


def of_traffic(admission: FairAdmission) -> Iterator[Metric]:
    """Return the metrics of a server's calls, with the names and labels that etcd's dashboards expect."""
    traffic = admission.traffic
    labels = ["grpc_type", "grpc_service", "grpc_method"]
    started = CounterMetricFamily("grpc_server_started", "Calls started.", labels=labels)
    about = "Calls completed, by status code. Includes gRPC calls, JSON requests and session operations."
    handled = CounterMetricFamily("grpc_server_handled", about, labels=[*labels, "grpc_code"])
    received = CounterMetricFamily("grpc_server_msg_received", "Messages received.", labels=labels)
    sent = CounterMetricFamily("grpc_server_msg_sent", "Messages sent.", labels=labels)
    for method, calls in traffic.methods():
        label_values = [_TYPES[method.client_streaming, method.server_streaming], *method.path[1:].split("/")]
        started.add_metric(label_values, calls.started)
        received.add_metric(label_values, calls.received)
        sent.add_metric(label_values, calls.sent)
        has_all_codes = not method.is_stream and method.path.startswith(_WITH_ALL_CODES)
        for code, count in enumerate(calls.ended):
            if count or code == OK or has_all_codes:
                handled.add_metric([*label_values, _go_name(code)], count)
    yield from (started, handled, received, sent)
    about = "Bytes received from gRPC clients."
    yield counter("etcd_network_client_grpc_received_bytes_total", about, traffic.received_bytes)
    about = "Bytes sent to gRPC clients."
    yield counter("etcd_network_client_grpc_sent_bytes_total", about, traffic.sent_bytes)
    yield _by_api_version(traffic)
    yield from _of_clients(admission)


def _by_api_version(traffic: Traffic) -> Metric:
    about = "Calls started, by the API version that etcd's Go client reports."
    family = CounterMetricFamily("etcd_server_client_requests", about, labels=["type", "client_api_version"])
    for kind, known in (("unary", traffic.unary_versions), ("stream", traffic.stream_versions)):
        total = sum(
            calls.started for method, calls in traffic.methods() if method.is_stream == (kind == "stream")
        )
        for version, count in {**known, "unknown": total - sum(known.values())}.items():
            family.add_metric([kind, version], count)
    return family


def _of_clients(admission: FairAdmission) -> Iterator[Metric]:
    """Return totals only. Anybody may read the metrics, so they must name no client and no key."""
    clients = admission.clients
    about = "Requests rejected because of their credentials, their permissions or a limit."
    yield counter("raftd_client_refusals_total", about, clients.refusals)
    about = "Calls and batches from busy clients that had to wait for their turn."
    yield counter("raftd_client_requests_queued_total", about, admission.lanes.delayed)
    about = "Connections closed because their client had too many open."
    yield counter("raftd_client_connections_evicted_total", about, admission.evicted)
    about = "Requests slower than --warning-unary-request-duration."
    yield counter("raftd_slow_requests_total", about, clients.slow.count)
    dropped = 0 if clients.audit is None else clients.audit.dropped
    yield counter("raftd_audit_records_dropped_total", "Records missing from the audit log.", dropped)


_WITH_ALL_CODES: Final = ("/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/raftd.session.Session/")
"""The counters of these methods are served even while they are 0, because Prometheus misses the first rise of
a new series. Doing so for every method would add a thousand series to each server."""
_TYPES: Final = {
    (False, False): "unary",
    (False, True): "server_stream",
    (True, False): "client_stream",
    (True, True): "bidi_stream",
}


def _go_name(code: int) -> str:
    """Return a status code's name in Go's spelling, such as InvalidArgument."""
    name = CODE_NAMES[code]
    special = {"OK": "OK", "CANCELLED": "Canceled"}
    return special.get(name) or "".join(word.capitalize() for word in name.split("_"))


class _Families:
    """The minimal registry interface that `choose_encoder` needs."""

    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        yield from self._families
        about = "Log lines dropped because their reader was too slow or gone."
        yield counter("raftd_log_lines_dropped_total", about, LogOutput.dropped_lines)
        about = "Unexpected errors that were contained, and ended only a single call, connection or task."
        counts = {piece: contained_errors[piece] for piece in get_args(Piece)}
        yield counters("raftd_unexpected_errors_total", about, "piece", counts)
        about = "The longest CPU time for which the event loop was blocked in the last one to two minutes."
        yield gauge("raftd_loop_longest_step_seconds", about, loop_monitor.longest_step_s)
        yield gauge("raftd_tasks", "The number of Trio tasks.", loop_monitor.tasks)
        for collector in OF_EVERY_PROCESS:
            yield from collector.collect()


def rendered(families: Iterable[Metric], accept: str) -> tuple[bytes, str]:
    """Render the families and the process metrics in the format that the `accept` header prefers. Returns the
    body and its content type. Reads files in /proc."""
    encode, content_type = choose_encoder(accept)
    return _WHOLE_NUMBER.sub(rb"\1", encode(_Families(families))), content_type
