"""`bench disk`: measures a directory's disk latency for the syncs of a node."""

import json
from dataclasses import asdict
from pathlib import Path

import click

from bench.clusters.disk_latency import DiskRefused, measure


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, exists=True, path_type=Path), default=".")
@click.option("--writes", type=click.IntRange(1, 1_000_000), default=1000, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def disk(directory: Path, writes: int, as_json: bool) -> None:
    """Measure how long fdatasync and an LMDB commit take in DIRECTORY, by default the current one."""
    try:
        figures = measure(directory.absolute(), writes=writes, seconds_max=60.0)
    except DiskRefused as refused:
        raise click.ClickException(str(refused)) from None
    click.echo(
        json.dumps(asdict(figures), indent=2) if as_json else f"{figures.line()} ({figures.writes} writes)"
    )
