"""Builds, writes and reads the JSON document of a run.

`docs/reference/formats.md` describes every field. A change that affects readers increments SCHEMA_VERSION.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from bench.disk import DiskFigures
from bench.generator.processes import LoadResult
from bench.generator.recorder import KIND_NAMES
from bench.generator.workload import Workload
from bench.results import host
from bench.results.statistics import percentile_curve_ns, summarize_ns
from clientctl.arguments import output_file

SCHEMA = "raftd-bench"
SCHEMA_VERSION = 2


def heading(kind: str, flags: Mapping[str, Any], disk: DiskFigures | None) -> dict[str, Any]:
    """Return the fields common to all documents."""
    return {
        "schema": SCHEMA,
        "schema_version": SCHEMA_VERSION,
        "kind": kind,
        "finished_at": now(),
        "command": host.command_line(),
        "commit": host.commit(),
        "versions": host.versions(),
        "host": host.host(),
        "disk": asdict(disk) if disk else None,
        "flags": dict(flags),
    }


def now() -> str:
    """Return the current time in the documents' format."""
    return datetime.now(UTC).isoformat(timespec="seconds")


def load_document(
    workload: Workload, processes: int, result: LoadResult[Any], disk: DiskFigures | None
) -> dict[str, Any]:
    """Return the document of a load run."""
    flags = {**workload.to_json(), "processes": processes}
    del flags["password"]
    for internal in ("worker", "workers", "writes_max"):
        del flags[internal]
    return heading("load", flags, disk) | {"interrupted": result.interrupted, **load_figures(result)}


def load_figures(result: LoadResult[Any]) -> dict[str, Any]:
    """Return the measurements of a load run."""
    recording = result.recording
    response = recording.latencies()
    figures: dict[str, Any] = {
        "duration_s": round(recording.window_s, 6),
        "operations": len(recording),
        "ops_per_s": round(recording.completed_in_window / recording.window_s, 3)
        if recording.window_s
        else 0.0,
        "latency_ms": summarize_ns(response),
        "service_latency_ms": summarize_ns(recording.service),
        "errors": dict(recording.errors.most_common()),
        "unsent": recording.unsent,
        "delayed": recording.delayed,
        "keys_not_found": recording.not_found,
        "in_flight_at_end": recording.in_flight,
        "longest_gap_ms": round(recording.longest_gap_s() * 1000, 3),
        "generator": {
            "processes": len(result.cpu_shares),
            "cpu_shares": [round(share, 3) for share in result.cpu_shares],
            "wait_shares": [round(share, 3) for share in result.wait_shares],
            "limited": result.limited_by_generator,
            "operations_limit_reached": result.operations_limit_reached,
            "space_limit_reached": result.space_limit_reached,
        },
    }
    kinds = set(recording.kinds)
    if len(kinds) > 1:
        figures["by_operation"] = {
            KIND_NAMES[kind]: {
                "operations": recording.answers_of(kind),
                "latency_ms": summarize_ns(recording.latencies(kind)),
            }
            for kind in sorted(kinds)
        }
    return figures | {"percentile_curve": percentile_curve_ns(response), "series": recording.series()}


def check_writable(
    context: click.Context, parameter: click.Parameter | None, path: Path | None
) -> Path | None:
    """An option callback that checks before the run, as far as possible, that the file can be written."""
    try:
        if path is not None:
            output_file.check_writable(path)
    except OSError as error:
        raise click.BadParameter(f"cannot write {path}: {error.strerror}", context, parameter) from None
    return path


def write_result(path: Path, content: bytes) -> None:
    """Write to the file that the user named, or to standard output for `-`. Raises ClickException."""
    try:
        if output_file.names_standard_output(path):
            click.echo(content, nl=False)
        else:
            output_file.write_output(path, content)
    except OSError as error:
        raise click.ClickException(f"cannot write {path}: {os.strerror(error.errno or 0)}") from None


def write_document(path: Path, document: Mapping[str, Any]) -> None:
    """Write a document as JSON, as `write_result` does."""
    write_result(path, (json.dumps(document, indent=2) + "\n").encode())


def read_document(path: Path) -> dict[str, Any]:
    """Read a document that this program wrote. Raises ClickException."""
    try:
        document = json.loads(path.read_text())
    except OSError as error:
        raise click.ClickException(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise click.ClickException(f"{path} is not JSON: {error}") from None
    if not isinstance(document, dict) or document.get("schema") != SCHEMA:
        raise click.ClickException(f"{path} was not written by bench")
    if document.get("schema_version") != SCHEMA_VERSION:
        raise click.ClickException(
            f"{path} has schema version {document.get('schema_version')}; this bench reads {SCHEMA_VERSION}"
        )
    return document
