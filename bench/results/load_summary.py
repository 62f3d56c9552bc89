"""The results of `put`, `get`, `mixed` and `watch`, for the terminal."""

from bench.clusters.disk_latency import DiskFigures
from bench.model.common import Latencies, Percentile
from bench.model.load import GeneratorFigures, LoadDocument
from bench.results.caveats import load_caveats
from bench.tables import counted, number, wrapped

_KEY_ORDERS = {"uniform": "chosen at random", "zipfian": "of which a few are hot", "sequential": "in order"}


def summary(document: LoadDocument) -> str:
    """Format a load run's results for the terminal."""
    flags, latency = document["flags"], document["latency_ms"]
    loop = f"open loop at {flags['rate']:g}/s" if flags["rate"] else "closed loop"
    who = "watcher" if flags["operation"] == "watch" else "client"
    warmup, late = document["warmup_operations"], document["late_operations"]
    lines = [
        f"{flags['operation']} by {counted(flags['clients'], who)} on "
        f"{counted(flags['connections'], 'connection')} ({flags['protocol']}), {loop}, "
        f"{document['duration_s']:.2f} s" + (", ended early" if document["interrupted"] else ""),
        *(f"  {caveat}" for caveat in load_caveats(document)),
        (f"  {document['ops_per_s']:,.1f} operations/s, {document['operations'] - late:,} in total")
        + (
            (f", not counting {warmup:,} in the warm-up and {late:,} answered after the end")
            if warmup or late
            else ""
        ),
        f"  latency     {_latency_line(latency, document['operations'])}",
    ]
    if flags["rate"]:
        lines.append(f"  of service  {_latency_line(document['service_latency_ms'], document['operations'])}")
    for name, part in document.get("by_operation", {}).items():
        lines.append(f"  of {name:8} {_latency_line(part['latency_ms'], part['operations'])}")
    lines.append(f"  longest time without an answer: {document['longest_gap_ms']:.1f} ms")
    if flags["operation"] != "watch":
        lines.append(f"  {counted(flags['key_space'], 'key')}, {_KEY_ORDERS[flags['distribution']]}")
    lines += [f"  {count:,} × {text}" for text, count in document["errors"].items()]
    lines += [f"  {count:,} × {text} (in the warm-up)" for text, count in document["warmup_errors"].items()]
    if document["unsent"]:
        lines.append(f"  {document['unsent']:,} operations were due and never sent: all clients were waiting")
    if document["in_flight_at_end"]:
        lines.append(
            f"  {document['in_flight_at_end']:,} operations were interrupted because the run ended early"
        )
    lines += _generator_lines(document["generator"])
    if document["disk"]:
        lines.append(f"  {DiskFigures(**document['disk']).line()}")
    else:
        lines.append("  disk: not measured here; on a node, run `sudo raftd-bench disk /var/lib/raftd`")
    return wrapped(lines)


def _latency_line(latency: Latencies, operations: int) -> str:
    names: dict[Percentile, str] = {
        "p50": "p50",
        "p90": "p90",
        "p99": "p99",
        "p999": "p99.9",
        "p9999": "p99.99",
        "max": "max",
    }
    line = ", ".join(f"{shown} {number(latency[name])}" for name, shown in names.items()) + " ms"
    return line + (" (p99.99 of fewer than 10,000 is the max)" if operations < 10_000 else "")


def _generator_lines(generator: GeneratorFigures) -> list[str]:
    running, waited = (
        ", ".join(f"{share:.0%}" for share in shares)
        for shares in (generator["cpu_shares"], generator["wait_shares"])
    )
    lines = [f"  load generation used {running} of a core, and waited for one {waited} of the time"]
    if generator["limited"]:
        lines.append(
            "  LIMITED BY THE GENERATOR: these figures measure raftd-bench, not the server; give it more "
            "--processes (and cores)"
        )
    if generator["space_limit_reached"]:
        lines.append("  ended early: the run has used half of the cluster's remaining space")
    if generator["operations_limit_reached"]:
        lines.append("  ended early: the sample limit was reached")
    return lines
