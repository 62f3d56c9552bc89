"""The report of `bench measure` as one HTML page, which needs no script and no other file."""

from collections.abc import Iterable, Iterator, Sequence
from html import escape

from bench.model.measure import MeasureDocument
from bench.results import measure_summary as content
from bench.results.measure_charts import latency_by_throughput, time_line
from bench.results.sustainable import sustainable_rate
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
h2 + p { margin-top: .25rem; color: var(--muted) }
dl, .charts { display: grid; gap: 1rem;
  grid-template-columns: repeat(auto-fit, minmax(min(var(--column), 100%), 1fr)) }
dl { --column: 13rem } .charts { --column: 20rem }
dl > div { border: 1px solid var(--line); border-radius: .5rem; padding: .75rem 1rem }
dd { margin: 0 } dt + dd { font-size: 1.6rem; font-weight: 700 }
dd + dd { color: var(--muted); font-size: .875rem }
aside { border-left: 4px solid #d69e2e; background: #d69e2e1c; padding: .25rem 1rem }
aside p { margin: .4rem 0 }
.good::before { content: "✓ "; color: var(--get); font-weight: 700 }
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
.marker { stroke: CanvasText; stroke-width: 1.5 }
table { border-collapse: collapse; margin-top: 1rem; display: block; overflow-x: auto }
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
        f"<dd>{'<br>'.join(map(escape, figure.detail.split('; ')))}</dd></div>"
        for figure in content.key_figures(document)
    )
    caveats = "".join(f"<p>{escape(line)}</p>" for line in content.caveats(document))
    conditions = "".join(_row("td", row) for row in content.conditions(document))
    return "\n".join(
        [
            '<!doctype html><html lang="en"><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{title}</title><style>{_STYLE}</style><h1>{title}</h1><dl>{figures}</dl>",
            f"<p>{escape(' '.join(content.peaks(document)))}</p>",
            f'<aside aria-label="Warnings">{caveats}</aside>' if caveats else "",
            _section("Latency versus throughput", _throughput(document)),
            _section("Failover", _failovers(document)),
            _section("All figures", (_table(*table) for table in content.tables(document))),
            _section("Search for the sustainable rate", _search(document)),
            _section("Conditions", [f'<table class="words">{conditions}</table>']),
            "</html>\n",
        ]
    )


def _section(heading: str, parts: Iterable[str]) -> str:
    body = "\n".join(parts)
    return f"<section><h2>{heading}</h2>{body}</section>" if body else ""


def _throughput(document: MeasureDocument) -> Iterator[str]:
    if not content.closed_runs(document, "put"):
        return
    yield (
        "<p>Each point is a run with a fixed number of clients, each of which sends its next request as "
        "soon as it gets a reply. The solid line is the median latency, and the dashed line is the p99. The "
        "sustainable rate comes from separate runs, which send requests on schedule even if the replies are "
        "late.</p>"
    )
    charts = (
        latency_by_throughput(
            content.closed_runs(document, operation),
            document["flags"].get("p99_ms"),
            sustainable_rate(document, operation),
        )
        for operation in ("put", "get")
    )
    yield f'<div class="charts">{"".join(charts)}</div>'


def _search(document: MeasureDocument) -> Iterator[str]:
    header, rows = content.search_table(document)
    if rows:
        yield (
            "<p>Short runs narrow the rate down, and a long one confirms it. A run ends as soon as it "
            "fails. A short run is marked as close if its slow operations would have been within the bound "
            "in a long run.</p>"
        )
        yield f"<details><summary>All {len(rows)} runs</summary>{_table(header, rows)}</details>"


def _failovers(document: MeasureDocument) -> Iterator[str]:
    if not document["faults"]:
        return
    yield (
        "<p>Each tick marks an acknowledged write, and the outage is shaded. The election is marked at the "
        "time when the client learned of the new leader.</p>"
    )
    for fault, figures in document["faults"].items():
        trials = sorted(figures["trials"], key=lambda trial: trial["unavailable_ms"] or 0.0)
        typical = trials[len(trials) // 2]
        caption = (
            f"The leader was {FAULT_WORDS[fault]}: {number(typical['unavailable_ms'])} ms without a write"
        )
        which = f" (trial {typical['number']} of {len(trials)})" if len(trials) > 1 else ""
        yield time_line(typical, caption + which)
    if not document["problems"]:
        yield '<p class="good">No acknowledged write was lost, and none was applied twice.</p>'


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return f"<table>{_row('th', header)}{''.join(_row('td', row) for row in rows)}</table>"


def _row(tag: str, cells: Sequence[str]) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"
