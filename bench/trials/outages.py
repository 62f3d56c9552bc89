"""Summarizes failover trials as figures and tables."""

from collections import Counter
from collections.abc import Sequence
from statistics import median

import click

from bench.model.common import SPREAD_COLUMNS, Spread
from bench.model.failover import FailoverDocument, FaultFigures, Totals
from bench.statistics import percentile, summarize_ns
from bench.tables import Draw, number
from bench.trials.faults import display_name
from bench.trials.timeline import MILESTONES
from bench.trials.trial import Trial
from bench.trials.version_check import Findings

PROBLEMS_SHOWN = 20

TITLES = {
    "detected": "detected",
    "elected": "elected",
    "first_commit": "first commit",
    "table_updated": "proxy's table updated",
    "first_success": "first client success",
    "unavailable": "longest time without a write",
    "longest_wait": "longest wait of a single call",
    "table_lag": "leader to last proxy's table",
}
assert set(MILESTONES) < set(TITLES)

FAULT_WORDS = {"kill": "killed", "term": "stopped", "pause": "frozen", "observed": "failed by hand"}

_NO_LOSS = "no acknowledged write lost, none applied twice: every version of every key was checked"


def totals(trials: Sequence[Trial]) -> Totals:
    """Return the writer's errors, latencies and write outcomes over all trials."""
    errors: Counter[str] = Counter()
    findings = Findings()
    response_ns: list[int] = []
    for trial in trials:
        errors.update(trial.errors)
        findings.add(trial.findings)
        response_ns += trial.response_ns
    timelines = [trial.acknowledged_at for trial in trials if trial.acknowledged_at]
    span_ms = sum(moments[-1] - moments[0] for moments in timelines)
    intervals = sum(len(moments) - 1 for moments in timelines)
    return {
        "ops_per_s": round(1000 * intervals / span_ms, 3) if span_ms else 0.0,
        "latency_ms": summarize_ns(response_ns),
        "errors": dict(errors.most_common()),
        "unsent": sum(trial.unsent for trial in trials),
        "acknowledged": findings.acknowledged,
        "refused": findings.refused,
        "unknown_done": findings.unknown_done,
        "unknown_not_done": findings.unknown_not_done,
        "problems": findings.problems,
    }


def failover_figures(trials: Sequence[Trial]) -> FaultFigures:
    """Return the figures of all trials of one fault."""
    return {
        **totals(trials),
        "summary_ms": {name: spread([getattr(trial, name) for trial in trials]) for name in TITLES},
        "trials": [trial.to_json() for trial in trials],
    }


def report_trial(fault: str, trial: Trial, of: int) -> None:
    """Print the progress after a trial."""
    errors = sum(trial.errors.values())
    text = (
        f"{display_name(fault)} {trial.number}/{of}: {trial.leader} failed, "
        f"first success after {number(trial.first_success)} ms, {errors} errors"
    )
    click.echo("\n  ".join([text, *trial.findings.problems]), err=True)


def spread(values: Sequence[float | None]) -> Spread:
    """Return p50, p95 and max of the values that are not None, and their number as `seen`."""
    known = sorted(value for value in values if value is not None)
    if not known:
        return {"p50": None, "p95": None, "max": None, "seen": 0}
    return {
        "p50": round(median(known), 3),
        "p95": percentile(known, 0.95),
        "max": known[-1],
        "seen": len(known),
    }


def spread_text(times: Spread) -> str:
    return " / ".join(number(times[column]) for column in SPREAD_COLUMNS)


def tables(document: FailoverDocument, draw: Draw) -> list[tuple[str, str]]:
    """Return the heading and the table, which has a column for each fault, and beside it one for etcd if
    that was measured."""
    flags = document["flags"]
    faults = {}
    for fault, figures in document["faults"].items():
        faults[display_name(fault)] = figures
        if (etcd := document.get("etcd")) and fault in etcd["faults"]:
            faults[f"{display_name(fault)}, etcd {etcd['version']}"] = etcd["faults"][fault]
    rows = [
        [title, *(_cell(figures["summary_ms"][name], len(figures["trials"])) for figures in faults.values())]
        for name, title in TITLES.items()
        if any(figures["summary_ms"][name]["seen"] for figures in faults.values())
    ]
    rows.append(["trials", *(str(len(figures["trials"])) for figures in faults.values())])
    rows.append(
        ["errors seen by clients", *(f"{sum(figures['errors'].values()):,}" for figures in faults.values())]
    )
    title = (
        f"Failures of the leader, {flags['rate']:g} writes/s by {flags['protocol']} protocol: "
        f"ms since the {'last write before the fault' if 'endpoints' in flags else 'fault'}, p50 / p95 / max"
    )
    return [(title, draw(["", *faults], rows))]


def _cell(times: Spread, trials: int) -> str:
    if not times["seen"]:
        return ""
    text = spread_text(times)
    return text if times["seen"] == trials else f"{text} ({times['seen']:g} of {trials})"


def notes(document: FailoverDocument) -> list[str]:
    """Return the notes to print below the table, including the result of the history check."""
    lines = [
        f"{display_name(fault)}: {count:,} × {text}"
        for fault, figures in document["faults"].items()
        for text, count in figures["errors"].items()
    ]
    lines.append(
        f"{document['acknowledged']:,} writes acknowledged, {document['refused']:,} definitely not done, "
        f"{document['unknown_done'] + document['unknown_not_done']:,} unknown ({document['unknown_done']:,} "
        "of them were done)"
    )
    if document["unsent"]:
        lines.append(f"{document['unsent']:,} writes were due but never sent: too many were in flight")
    return [*lines, *verdict(document["problems"])]


def verdict(problems: Sequence[str]) -> list[str]:
    """Return the result of the history check."""
    return [f"PROBLEMS: {len(problems)}", *problems[:PROBLEMS_SHOWN]] if problems else [_NO_LOSS]
