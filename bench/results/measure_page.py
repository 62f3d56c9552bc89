"""The report of `bench measure` as one HTML page, which needs no script and no other file."""

import re
from collections.abc import Iterable, Iterator, Sequence
from html import escape

from bench.model.measure import MeasureDocument
from bench.results import measure_summary as content
from bench.results.measure_charts import latency_by_throughput, time_line
from bench.results.measure_runs import OPERATIONS, short_steps
from bench.tables import number
from bench.trials.outages import FAULT_WORDS

_STYLE = """
:root { --put: #2b6cb0; --get: #26734d; --bound: #b4432f; --muted: #59636e; --line: #8884;
  print-color-adjust: exact }
@media screen and (prefers-color-scheme: dark) {
  :root { color-scheme: dark; --put: #74b0f4; --get: #62c996; --bound: #f2937f; --muted: #a0aab5 } }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 1.5rem auto; padding: 0 1rem }
h1, aside, .words td + td { overflow-wrap: anywhere }
h1 { font-size: 1.4rem } h2 { font-size: 1.2rem; margin: 2rem 0 0 }
section > p { margin: 1.5rem 0 0; color: var(--muted) } section > h2 + p { margin: .25rem 0 1rem }
h1 ~ ul { margin-top: -.75rem }
dl, .charts { display: grid; gap: 1rem;
  grid-template-columns: repeat(auto-fit, minmax(min(var(--column), 100%), 1fr)) }
dl { --column: 13rem } .charts { --column: 20rem }
dl > div { border: 1px solid var(--line); border-radius: .5rem; padding: .75rem 1rem }
dd { margin: 0 } dt + dd { font-size: 1.35rem; font-weight: 700 }
dd + dd { color: var(--muted); font-size: .875rem }
aside { border-left: 4px solid #d69e2e; background: #d69e2e1c; padding: .25rem 1rem }
aside p { margin: .4rem 0 }
.good { color: inherit; margin: 0 } .good::before { content: "✓ "; color: var(--get); font-weight: 700 }
figure { margin: 0 0 1rem; break-inside: avoid } figcaption { font-weight: 600 }
figure > div { padding: .5rem 1.5rem 44px 64px } .timeline > div { padding-left: 1rem }
svg { display: block; width: 100%; height: 200px; overflow: visible } .timeline svg { height: 90px }
.put { --colour: var(--put) } .get { --colour: var(--get) }
text { font-size: 12px; fill: var(--muted) } .end { text-anchor: end } .middle { text-anchor: middle }
.label { fill: CanvasText; stroke: Canvas; stroke-width: 3; paint-order: stroke }
.grid { stroke: var(--line) } .axis { stroke: var(--muted) } rect { fill: #8883 }
.median, .tail, .write { stroke: var(--colour) } .median { fill: var(--colour); stroke-width: 2 }
.tail { fill: Canvas } line.tail { stroke-dasharray: 4 3 }
line.bound { stroke: var(--bound); stroke-width: 1.5 } text.bound { fill: var(--bound) }
.long { fill: CanvasText }
.marker { stroke: CanvasText; stroke-width: 1.5 }
table { border-collapse: collapse; margin-top: .5rem; display: block; overflow-x: auto }
th, td { padding: .2rem 0 .2rem min(1.5rem, 2.5vw); border-bottom: 1px solid var(--line); text-align: right;
  vertical-align: top }
tr > :first-child { padding-left: 0 } tr > :first-child, .words td { text-align: left }
@media (max-width: 30rem) { table { font-size: .875rem } }
@media print { :root, body { font-size: 13px } section { break-inside: avoid } }
"""


def page(document: MeasureDocument) -> str:
    title = escape(f"Measurement of {content.subject(document)}")
    figures = "".join(
        f"<div><dt>{escape(figure.title)}</dt><dd>{escape(figure.value)}</dd>"
        f"<dd>{'<br>'.join(map(escape, re.split('; |, (?=99)', figure.detail)))}</dd></div>"
        for figure in content.key_figures(document)
    )
    caveats = "".join(f"<p>{escape(line)}</p>" for line in content.caveats(document))
    conditions = "".join(_row("td", row) for row in content.conditions(document))
    return "\n".join(
        [
            '<!doctype html><html lang="en"><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{title}</title><style>{_STYLE}</style><h1>{title}</h1><dl>{figures}</dl>",
            f"<p>{escape(content.about_clients(document))}</p>",
            _min_rate(document),
            f'<aside aria-label="Warnings">{caveats}</aside>' if caveats else "",
            _section("Latency versus throughput", _throughput(document)),
            _section("Failover", _failovers(document)),
            _section("All figures", map(_table, content.tables(document))),
            _section("Conditions", [f'<table class="words">{conditions}</table>']),
            "</html>\n",
        ]
    )


def _section(heading: str, parts: Iterable[str]) -> str:
    body = "\n".join(parts)
    return f"<section><h2>{heading}</h2>{body}</section>" if body else ""


def _min_rate(document: MeasureDocument) -> str:
    if not (lines := [escape(line.strip()) for line in content.min_rate_verdict(document)]):
        return ""
    return f"<p><b>{lines[0]}</b></p><ul>{''.join(f'<li>{line}</li>' for line in lines[1:])}</ul>"


def _throughput(document: MeasureDocument) -> Iterator[str]:
    if not short_steps(document, "put"):
        return
    yield (
        "<p>The curves join the short steps, which are labelled with their number of clients. The solid line "
        "is the median latency, and the dashed line is the p99. The vertical line is the throughput: a long "
        "run, with about as many clients as the bound allows. Its dots are that run's median and p99.</p>"
    )
    bound_ms = document["flags"]["p99_ms"]
    charts = (
        latency_by_throughput(short_steps(document, name), bound_ms, document["throughput"].get(name))
        for name in OPERATIONS
    )
    yield f'<div class="charts">{"".join(charts)}</div>'


def _failovers(document: MeasureDocument) -> Iterator[str]:
    if not document["faults"]:
        return
    yield (
        "<p>Each tick marks an acknowledged write, and the outage is shaded. "
        + ("" if document["flags"]["local"] else "The election is marked when the client learned of it.")
        + "</p>"
    )
    for fault, figures in document["faults"].items():
        trials = sorted(figures["trials"], key=lambda trial: trial["unavailable_ms"] or 0.0)
        typical = trials[len(trials) // 2]
        caption = (
            f"The leader was {FAULT_WORDS[fault]}: {number(typical['unavailable_ms'])} ms without a write"
        )
        which = f" (trial {typical['number']} of {len(trials)})" if len(trials) > 1 else ""
        yield time_line(typical, caption + which, is_fault_timed=document["flags"]["local"])
    if not document["problems"]:
        yield '<p class="good">No acknowledged write was lost, and none was applied twice.</p>'


def _table(table: content.Table) -> str:
    rows = "".join(_row("td", row) for row in table.rows)
    return f"<p>{escape(table.caption)}</p><table>{_row('th', table.header)}{rows}</table>"


def _row(tag: str, cells: Sequence[str]) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"
