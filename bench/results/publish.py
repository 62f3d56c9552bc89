"""Outputs a benchmark's tables: on the terminal, as JSON, and as Markdown."""

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from bench.clusters.disk_latency import DiskFigures
from bench.model.common import Document
from bench.results.document import check_writable, now, shown_afterwards, write_document, write_result
from bench.results.plots import check_plotting
from bench.tables import Draw, aligned, markdown, wrapped
from clientctl.cli.options import combined
from clientctl.cli.output.paths import OutputPath

Tables = Callable[[Draw], list[tuple[str, str]]]
"""Renders all tables, and returns (heading, table) pairs."""

_ENDED_EARLY = "ended early: the results are partial"


def _file_option(name: str, check: Callable[..., Any], about: str) -> Callable[[Any], Any]:
    """Return an option for an output file, which is checked for writability before the run."""
    return click.option(f"--{name}", f"{name}_path", type=OutputPath(), callback=check, help=about)


JSON_OPTION = _file_option("json", check_writable, "Write all figures as JSON. Use - for standard output.")
PLOT_OPTION = _file_option("plot", check_plotting, "Plot the results (.png, .svg, .pdf). Needs matplotlib.")
output_options = combined(
    JSON_OPTION, _file_option("markdown", check_writable, "Write the tables as Markdown."), PLOT_OPTION
)


def publish[Flags](
    document: Document[Flags],
    tables: Tables,
    notes: Sequence[str],
    json_path: Path | None,
    markdown_path: Path | None,
    plot: Callable[[], None] | None = None,
) -> None:
    """Write the requested files, and print the results. Raises ClickException if one cannot be written."""
    # The heading was created before the benchmark ran, so update its time.
    document["finished_at"] = now()
    disk = DiskFigures(**document["disk"]).line() if document["disk"] else "disk: not measured here"
    ended_early = [_ENDED_EARLY] if document["interrupted"] else []
    shown = [f"\n{wrapped([title])}\n\n{table}" for title, table in tables(aligned)]
    shown += ["", wrapped([*notes, disk, *ended_early])]
    with shown_afterwards("\n".join(shown), json_path, markdown_path, is_partial=document["interrupted"]):
        if json_path is not None:
            write_document(json_path, document)
        if markdown_path is not None:
            write_result(markdown_path, page(document, tables, [*notes, *ended_early], disk).encode())
        if plot is not None:
            plot()


def page[Flags](document: Document[Flags], tables: Tables, notes: Sequence[str], disk: str) -> str:
    """Return a Markdown page with the command, the machine, and the results."""
    host, versions = document["host"], document["versions"]
    etcd = f", etcd {versions['etcd']}" if "etcd" in versions else ""
    parts = [
        f"`{shlex.join(document['command'])}`, finished {document['finished_at']}",
        f"{host['cores']} cores ({host['cpu']}), {host['memory_bytes'] / (1 << 30):.0f} GiB, kernel "
        f"{host['kernel']}, load average before {host['load_average'][0]:.1f}; commit {document['commit']}, "
        f"raftd {versions['raftd']}, Python {versions['python']}{etcd}; {disk}.",
    ]
    for title, table in tables(markdown):
        parts += [f"**{title}**", table]
    return "\n\n".join([*parts, "\n".join(f"- {note}" for note in notes)]) + "\n"
