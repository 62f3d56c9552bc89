"""`raftd-bench report`: compares two runs, lists how their setups differed, and can fail on a regression."""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import click

from bench.live.workspace import chosen_part
from bench.model.common import COMMON_PERCENTILES, SPREAD_COLUMNS, Heading, Kind
from bench.model.compare import CompareDocument, Run
from bench.model.failover import FailoverDocument, FaultFigures
from bench.model.load import KubernetesDocument, LoadDocument
from bench.model.measure import MeasureDocument, Step
from bench.results import compare_tables, regressions
from bench.results.caveats import load_caveats
from bench.results.compare_tables import cell, p99_of, rate_of, task_names
from bench.results.document import read_document, refused_if_damaged
from bench.results.measure_summary import caveats, key_figures, server_conditions
from bench.tables import Row, aligned, counted, number, wrapped
from bench.trials import outages
from bench.trials.faults import display_name

_AnyDocument = Heading[Mapping[str, object]]
_SYNC, _SLOWEST_SYNC, _ROUND_TRIP = (
    "disk's sync, p50 ms",
    "slowest disk's sync, p99 ms",
    "farthest members' round trip, ms",
)
_NOISE_FACTORS = {_SYNC: 1.5, _SLOWEST_SYNC: 2.1, _ROUND_TRIP: 1.5}
_NOISE_MS = 0.2
"""The conditions in `_NOISE_FACTORS` are measured, so they vary between runs. They count as different only if
they differ both by more than their factor and by more than this time. The factor for the slowest sync exceeds
2, because servers report syncs in buckets that double in size."""


class _Percentage(click.ParamType[float]):
    """A share, given as `20%` or `20`."""

    name = "percent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        match = re.fullmatch(r"(\d+(?:\.\d+)?) ?%?", str(value))
        if not match or math.isinf(float(match[1])):
            self.fail(f"{value!r} is not a percentage, such as 20%", param, ctx)
        return float(match[1]) / 100


class _CannotJudge(click.ClickException):
    """Has its own exit status, so that a script can tell it from a regression."""

    exit_code = 2


@click.command()
@click.argument("first", metavar="BEFORE", type=click.Path(dir_okay=False, path_type=Path))
@click.argument("second", metavar="AFTER", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--fail-above",
    "tolerance",
    type=_Percentage(),
    help="Exit with status 1 if a headline figure got worse by more than this, or if operations failed in "
    "AFTER. 100% allows twice the time, or half the rate. The status is 2 if the runs are not comparable.",
)
def report(first: Path, second: Path, tolerance: float | None) -> None:
    """Compare two runs that were written with --json."""
    try:
        before, after = _read(first), _read(second)
        if (kind := before["kind"]) != after["kind"]:
            raise click.ClickException(f"{first} is a run of {kind}, but {second} is one of {after['kind']}")
    except click.ClickException as refusal:
        raise refusal if tolerance is None else _CannotJudge(refusal.message) from None
    names = (first.name, second.name) if first.name != second.name else (str(first), str(second))
    click.echo("\n".join(_comparison_lines(before, after, names)))
    if tolerance is not None:
        _judge(before, after, names, tolerance)


def _judge(before: _AnyDocument, after: _AnyDocument, names: tuple[str, str], tolerance: float) -> None:
    """Raise ClickException unless the second run is about as good as the first."""
    if reasons := regressions.reasons_not_to_compare(before, after, names):
        raise _CannotJudge(f"the runs are not comparable: {'; '.join(reasons)}")
    changes = regressions.changes(before, after)
    tolerance_text = f"{100 * tolerance:g}%, a factor of {1 + tolerance:g}"
    if skipped := regressions.not_compared(before, after):
        click.echo("\n" + wrapped([f"Not compared, for lack of a figure in one run: {', '.join(skipped)}."]))
    worse = [str(change) for change in changes if change.is_worse_by_over(tolerance)]
    worse += regressions.failures(after)
    if worse:
        lines = wrapped(f"  {line}" for line in worse)
        raise click.ClickException(f"{names[1]} has regressed (the tolerance is {tolerance_text}):\n{lines}")
    compared = f"{len(changes)} compared: {', '.join(change.name for change in changes)}"
    click.echo("\n" + wrapped([f"No headline figure got worse by more than {tolerance_text} ({compared})."]))


def _read(path: Path) -> _AnyDocument:
    """Return a document that has all that a comparison needs. Raises ClickException.

    The document is validated by comparing it with itself. Checking it against its TypedDict would also reject
    older results that only lack fields which a comparison does not read, such as flags that were added later.
    """
    document = read_document(path)
    with refused_if_damaged(str(path)):
        if document["kind"] not in _ROW_BUILDERS:
            raise click.ClickException(
                f"{path} is a run of `{document['kind']}`, which this release does not support; compare it "
                "with the release that wrote it"
            )
        list(_comparison_lines(document, document, ("", "")))
        regressions.reasons_not_to_compare(document, document, ("", ""))
        list(regressions.failures(document))
    return document


def _comparison_lines(before: _AnyDocument, after: _AnyDocument, names: tuple[str, str]) -> Iterator[str]:
    if before["kind"] == "measure":
        for pair in zip(*(key_figures(cast(MeasureDocument, run)) for run in (before, after)), strict=True):
            yield pair[0].title
            yield wrapped(
                f"  {name}: {figure.value} ({figure.detail})"
                for name, figure in zip(names, pair, strict=True)
            )
        yield ""
    yield aligned(("", *names, "after : before"), _ROW_BUILDERS[before["kind"]](before, after))
    if before["kind"] != "disk":  # a disk result records no conditions
        yield wrapped(_circumstance_lines(before, after, names))


def _circumstance_lines(before: _AnyDocument, after: _AnyDocument, names: tuple[str, str]) -> Iterator[str]:
    differences = differing(before, after)
    yield ""
    yield "Also different:" if differences else "Same flags, machine, versions and commit."
    for name, (old, new) in differences.items():
        yield f"  {name}: {'–' if old is None else old} | {'–' if new is None else new}"
    for name, document in zip(names, (before, after), strict=True):
        yield from (f"{name}: {warning}" for warning in warnings(document))
        if "endpoints" in document["flags"] and not _cluster_facts(document).get("servers' releases"):
            yield f"{name}: it does not describe its servers, so they may differ too"


def _row(name: str, old: float | None, new: float | None) -> Row:
    ratio = f"{new / old:.2f}" if old and new is not None else "–"
    return name, number(old), number(new), ratio


def _load_rows(before: LoadDocument, after: LoadDocument) -> list[Row]:
    rows = [_row("operations/s", before["ops_per_s"], after["ops_per_s"])]
    rows += [
        _row(f"latency {name}, ms", before["latency_ms"][name], after["latency_ms"][name])
        for name in COMMON_PERCENTILES
    ]
    rows.append(_row("never sent", before["unsent"], after["unsent"]))
    rows.append(_row("longest gap, ms", before["longest_gap_ms"], after["longest_gap_ms"]))
    rows.append(_row("errors", sum(before["errors"].values()), sum(after["errors"].values())))
    return rows


def _failover_rows(before: FailoverDocument, after: FailoverDocument) -> list[Row]:
    rows: list[Row] = []
    for fault, figures in before["faults"].items():
        if fault not in after["faults"]:
            continue
        for figure, spread in figures["summary_ms"].items():
            for column in SPREAD_COLUMNS:
                new = after["faults"][fault]["summary_ms"].get(figure)
                title = f"{display_name(fault)}: {figure.replace('_', ' ')} {column}, ms"
                rows.append(_row(title, spread[column], new[column] if new else None))
    rows.append(_row("errors", sum(before["errors"].values()), sum(after["errors"].values())))
    rows.append(_row("problems", len(before["problems"]), len(after["problems"])))
    return rows


def _cell_rows(
    before: Sequence[Run], after: Sequence[Run], task: str, access_path: str, title: str
) -> list[Row]:
    """Return the rows for one task and access path, or none if either run lacks them."""
    old, new = cell(before, task, access_path), cell(after, task, access_path)
    if old is None or new is None:
        return []
    figures = {"ops/s": rate_of, "p99 ms": p99_of}
    rows = [
        _row(f"{task}: {title}, {name}", old.median(figure), new.median(figure))
        for name, figure in figures.items()
    ]
    errors = [sum(sum(run["errors"].values()) for run in side.by_round.values()) for side in (old, new)]
    return [*rows, _row(f"{task}: {title}, errors", *errors)] if any(errors) else rows


def _compare_rows(before: CompareDocument, after: CompareDocument) -> list[Row]:
    rows: list[Row] = []
    for task in task_names(before["runs"]):
        for access_path, title in before["ways"].items():
            rows += _cell_rows(before["runs"], after["runs"], task, access_path, title)
    for fault, access_paths in before["failover"].items():
        for access_path, figures in access_paths.items():
            if access_path in after["failover"].get(fault, {}):
                rows += _outage_rows(
                    f"{display_name(fault)}: {figures['title']}",
                    figures,
                    after["failover"][fault][access_path],
                )
    return rows


def _outage_rows(title: str, old: FaultFigures, new: FaultFigures) -> list[Row]:
    gaps = [figures["summary_ms"]["unavailable"] for figures in (old, new)]
    return [
        _row(f"{title}, without a write p50 ms", gaps[0]["p50"], gaps[1]["p50"]),
        _row(f"{title}, without a write max ms", gaps[0]["max"], gaps[1]["max"]),
        _row(f"{title}, errors", sum(old["errors"].values()), sum(new["errors"].values())),
    ]


def _measure_rows(before: MeasureDocument, after: MeasureDocument) -> list[Row]:
    rows: list[Row] = []
    new_runs = _runs_by_title(after)
    for title, old in _runs_by_title(before).items():
        if new := new_runs.get(title):
            rows.append(_row(f"{title}: ops/s", old["ops_per_s"], new["ops_per_s"]))
            for name in ("p50", "p99"):
                rows.append(_row(f"{title}: {name} ms", old["latency_ms"][name], new["latency_ms"][name]))
    for fault in before["faults"]:
        if fault in after["faults"]:
            rows += _outage_rows(display_name(fault), before["faults"][fault], after["faults"][fault])
    return rows


def _runs_by_title(document: MeasureDocument) -> dict[str, Step]:
    runs = {f"{operation}, long run": run for operation, run in document["throughput"].items()}
    runs |= {f"{operation}, half load": run for operation, run in document["half_load"].items()}
    return runs | {_step_title(run): run for run in (*document["runs"], document["min_rate"]) if run}


def _step_title(step: Step) -> str:
    load = f"{step['rate']:g}/s" if step["rate"] else counted(step["clients"], "client")
    return f"{step['operation']}, {load}"


def _kubernetes_rows(before: KubernetesDocument, after: KubernetesDocument) -> list[Row]:
    rows = [_row("writing all objects, s", before["load_s"], after["load_s"])]
    for name, old in before["operations"].items():
        if (new := after["operations"].get(name)) is None:
            continue
        rows.append(_row(f"{name}: count", old["operations"], new["operations"]))
        for figure in ("p50", "p99", "max"):
            rows.append(_row(f"{name}: {figure} ms", old["latency_ms"][figure], new["latency_ms"][figure]))
        rows.append(_row(f"{name}: errors", sum(old["errors"].values()), sum(new["errors"].values())))
    return rows


def _disk_rows(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Row]:
    old, new = before["disk"], after["disk"]
    rows: list[Row] = [("directory", old["directory"], new["directory"], "")]
    for name, title in (("fdatasync", "fdatasync"), ("lmdb_commit", "LMDB commit")):
        rows += [
            _row(f"{title} {percentile} ms", old[f"{name}_{percentile}_ms"], new[f"{name}_{percentile}_ms"])
            for percentile in ("p50", "p99")
        ]
    return rows


_ROW_BUILDERS: dict[Kind, Callable[[Any, Any], list[Row]]] = {
    "measure": _measure_rows,
    "load": _load_rows,
    "failover": _failover_rows,
    "compare": _compare_rows,
    "kubernetes": _kubernetes_rows,
    "disk": _disk_rows,
}
_NOTE_BUILDERS: dict[Kind, Callable[[Any], list[str]]] = {
    "failover": outages.notes,
    "compare": compare_tables.notes,
}


def differing(before: _AnyDocument, after: _AnyDocument) -> dict[str, tuple[object, object]]:
    """Return what differs between the clusters, the disks, the flags and the load generators."""
    old, new = _facts(before), _facts(after)
    pairs = {name: (old.get(name), new.get(name)) for name in old | new}
    return {name: pair for name, pair in pairs.items() if not _are_alike(name, *pair)}


def _are_alike(name: str, old: Any, new: Any) -> bool:
    if name not in _NOISE_FACTORS or old is None or new is None:
        return bool(old == new)
    low, high = sorted((old, new))
    return bool(high <= max(low * _NOISE_FACTORS[name], low + _NOISE_MS))


def _facts(document: _AnyDocument) -> dict[str, object]:
    facts = {**_cluster_facts(document), **document["flags"], **document["versions"], **document["host"]}
    del facts["load_average"]
    # Each run chooses these at random: its own part of the prefix, and a temporary cluster's ports.
    facts.pop("token", None)
    if "prefix" in facts:
        facts["prefix"] = chosen_part(str(facts["prefix"]))
    if facts.get("local"):
        del facts["endpoints"]
    if disk := document["disk"]:
        facts["disk's directory"] = disk["directory"]
        facts[_SYNC] = round(disk["fdatasync_p50_ms"], 2)
    return facts | {"commit": document["commit"]}


def _cluster_facts(document: _AnyDocument) -> dict[str, object]:
    if not document.get("cluster"):
        return {}
    recorded = cast(MeasureDocument, document)
    cluster = recorded["cluster"]
    is_temporary = recorded["flags"].get("local")
    facts: dict[str, object] = {
        "members": ", ".join(sorted(cluster["members"])) or None,
        "servers' releases": ", ".join(cluster["releases"]) or None,
        "proxies": cluster["proxies"],
        "NGINX": cluster.get("nginx"),
        "bytes of data": None if is_temporary else cluster["used_bytes"],
        _SLOWEST_SYNC: cluster["sync_p99_ms"],
        _ROUND_TRIP: cluster["round_trip_ms"],
    }
    for title, servers in server_conditions(recorded):
        # A proxy is named by its address, which a temporary cluster chooses at random.
        text = servers.replace(f" {recorded['flags']['endpoints'][0]}", "") if is_temporary else servers
        facts[title] = f"{facts[title]}; {text}" if title in facts else text
    return facts


def warnings(document: _AnyDocument) -> list[str]:
    """Return the circumstances that make a run's figures less reliable."""
    lines = ["ended early"] if document.get("interrupted") else []
    if document["kind"] == "load":
        load = cast(LoadDocument, document)
        lines += load_caveats(load)
        if load["generator"]["limited"]:
            lines.append("limited by the generator")
        if load["generator"]["space_limit_reached"] or load["generator"]["operations_limit_reached"]:
            lines.append("ended early, at the limit of space or of samples")
    elif document["kind"] == "measure":
        lines = caveats(cast(MeasureDocument, document))
    elif document["kind"] in _NOTE_BUILDERS:
        lines += _NOTE_BUILDERS[document["kind"]](document)
    if document["host"]["load_average"][0] > document["host"]["cores"]:
        lines.append(f"the machine was busy before: load average {document['host']['load_average'][0]:.1f}")
    return lines
