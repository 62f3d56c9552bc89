"""The report of `bench measure` as one HTML page, which needs no script and no other file.

Its plots are bars, which the page's style draws, so that no installation needs a plotting library.
"""

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, NamedTuple

from bench.results import measure_summary as tables
from bench.results.tables import number
from bench.trials.outages import FAULT_WORDS

_STYLE = """
:root { color-scheme: light dark; --put: #2b6cb0; --get: #2f855a; --outage: #c53030; --line: #8884 }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem }
h2 { margin: 2.5rem 0 0 } h2 + p { margin-top: .25rem }
.plots { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(24rem, 100%), 1fr));
  gap: 1rem 3rem }
figure { margin: 0; display: grid; grid-template-columns: max-content 1fr; gap: .3rem .6rem;
  align-content: start }
figcaption { grid-column: 1 / -1; font-weight: 600 }
figure > span { text-align: right } figure > div { white-space: nowrap; padding-right: 6rem }
i { display: inline-block; height: 1.1em; min-width: 2px; margin-right: .4rem; vertical-align: -.15em;
  print-color-adjust: exact }
table { border-collapse: collapse; margin-top: 1rem; display: block; overflow-x: auto }
th, td { padding: .2rem 1.5rem .2rem 0; border-bottom: 1px solid var(--line); text-align: right }
tr > :first-child, .words td { text-align: left }
aside { border-left: 4px solid #d69e2e; padding: .1rem 1rem; margin: 1.5rem 0 }
"""
_PERCENTILES = {"p50": "half", "p90": "90 %", "p99": "99 %", "max": "all"}


class _Bar(NamedTuple):
    label: str
    length: float | None
    text: str


def page(document: Mapping[str, Any]) -> str:
    title = f"Measurement of {', '.join(document['flags']['endpoints'])}"
    caveats = "".join(f"<p>{escape(line)}</p>" for line in tables.caveats(document))
    conditions = "".join(_row("td", row) for row in tables.conditions(document))
    return "\n".join(
        [
            '<!doctype html><html lang="en"><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{escape(title)}</title><style>{_STYLE}</style><h1>{escape(title)}</h1>",
            *_latency(document),
            *_throughput(document),
            *_failovers(document),
            f"<aside>{caveats}</aside>" if caveats else "",
            f'<h2>Conditions</h2><table class="words">{conditions}</table></html>\n',
        ]
    )


def _latency(document: Mapping[str, Any]) -> Iterator[str]:
    runs = tables.light_runs(document)
    longest = max(run["latency_ms"]["max"] or 0 for run in runs)
    yield "<h2>Latency at a light load</h2><p>How long one call takes. Shorter is better.</p>"
    yield "<div class=plots>"
    for run in runs:
        found = {label: run["latency_ms"][name] for name, label in _PERCENTILES.items()}
        bars = [_Bar(f"{label} within", ms, f"{number(ms)} ms") for label, ms in found.items()]
        yield _plot(f"{run['rate']:g} {run['operation']}s per second", bars, run["operation"], longest)
    yield "</div>"


def _throughput(document: Mapping[str, Any]) -> Iterator[str]:
    header, rows = tables.throughput_table(document)
    if not rows:
        return
    highest = max(run["ops_per_s"] for run in document["runs"])
    yield "<h2>Throughput</h2><p>Each client waits for its answer, and calls again. Longer is better.</p>"
    yield "<div class=plots>"
    for operation in ("put", "get"):
        bars = [
            _Bar(
                f"{run['clients']:,} client{'s' * (run['clients'] != 1)}",
                run["ops_per_s"],
                tables.rate_text(run),
            )
            for run in tables.closed_runs(document, operation)
        ]
        yield _plot(f"{operation}s per second", bars, operation, highest)
    yield f"</div>{_table(header, rows)}"


def _failovers(document: Mapping[str, Any]) -> Iterator[str]:
    if not (faults := document["faults"]):
        return
    longest = max(its["summary_ms"]["unavailable"]["max"] for its in faults.values())
    yield "<h2>Failover</h2><p>How long no write succeeded when the leader failed. Shorter is better.</p>"
    yield "<div class=plots>"
    for fault, its in faults.items():
        bars = [
            _Bar(
                f"trial {it['number']}, {it['leader']}",
                it["unavailable_ms"],
                f"{number(it['unavailable_ms'])} ms",
            )
            for it in its["trials"]
        ]
        yield _plot(f"The leader was {FAULT_WORDS[fault]}", bars, "outage", longest)
    yield f"</div>{_table(*tables.failover_table(document))}"


def _plot(caption: str, bars: Sequence[_Bar], colour: str, longest: float) -> str:
    """Draw bars from zero. Plots beside each other share `longest`, and so their scale."""
    rows = (
        f"<span>{escape(bar.label)}</span><div><i style='background: var(--{escape(colour)}); "
        f"width: {100 * (bar.length or 0) / (longest or 1):.1f}%'></i>{escape(bar.text)}</div>"
        for bar in bars
    )
    return f"<figure><figcaption>{escape(caption)}</figcaption>{''.join(rows)}</figure>" if bars else ""


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return f"<table>{_row('th', header)}{''.join(_row('td', row) for row in rows)}</table>"


def _row(tag: str, cells: Sequence[str]) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"
