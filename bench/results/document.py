"""Builds, writes and reads the JSON document of a run.

`bench/README.md` describes every field. A change that affects readers increments SCHEMA_VERSION.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import click

from bench.clusters.disk_latency import DiskFigures
from bench.generator.figures import load_figures
from bench.generator.processes import LoadResult
from bench.generator.workload import Workload
from bench.model.cluster import Cluster
from bench.model.common import Disk, Heading, Kind
from bench.model.load import LoadDocument, LoadFlags
from bench.results import host
from bench.results.old_results import from_version_2
from clientctl.files import output_file

SCHEMA = "raftd-bench"
SCHEMA_VERSION = 3


def heading[Flags](kind: Kind, flags: Flags, disk: DiskFigures | None) -> Heading[Flags]:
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
        "disk": cast(Disk, asdict(disk)) if disk else None,
        "flags": flags,
    }


def now() -> str:
    """Return the current time in the documents' format."""
    return datetime.now(UTC).isoformat(timespec="seconds")


def load_document(
    workload: Workload,
    processes: int,
    result: LoadResult[Any],
    disk: DiskFigures | None,
    cluster: Cluster | None = None,
) -> LoadDocument:
    """Return the document of a load run."""
    flags = {**workload.to_json(), "processes": processes}
    del flags["password"]
    for internal in ("worker", "workers", "writes_max"):
        del flags[internal]
    return {
        **heading("load", cast(LoadFlags, flags), disk),
        "interrupted": result.interrupted,
        "cluster": cluster,
        **load_figures(result),
    }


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


def write_document[Flags](path: Path, document: Heading[Flags]) -> None:
    """Write a document as JSON, as `write_result` does."""
    write_result(path, (json.dumps(document, indent=2) + "\n").encode())


@contextmanager
def shown_afterwards(text: str, *paths: Path | None, is_partial: bool) -> Iterator[None]:
    """Print `text` after the block, which writes the results to `paths`. The files come first because the
    terminal may be gone, and the text is printed even if writing them fails. If one of the paths is standard
    output, the text goes to standard error. If the run `is_partial`, a last line names the files. That line
    goes to standard error, which still works after a pipe has closed. Raises ClickException."""
    files: list[str] = []
    try:
        yield
        files = [str(path) for path in paths if path and not output_file.names_standard_output(path)]
    finally:
        try:
            click.echo(text, err=any(path and output_file.names_standard_output(path) for path in paths))
        except BrokenPipeError:
            pass  # as when Ctrl-C has ended `tee`
        except OSError as error:
            raise click.ClickException(f"cannot show the results: {error.strerror}") from None
        if is_partial and files:
            click.echo(f"The results so far are in {' and '.join(files)}.", err=True)


def read_document(path: Path) -> Heading[Mapping[str, object]]:
    """Read a document that this program wrote. The document for a `disk` run has only the fields `kind` and
    `disk`. Raises ClickException."""
    try:
        document = json.loads(path.read_bytes())
    except OSError as error:
        raise click.ClickException(f"cannot read {path}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise click.ClickException(f"{path} is not JSON: {error}") from None
    if isinstance(document, dict) and document.keys() == Disk.__annotations__.keys():
        return cast(Heading[Mapping[str, object]], {"kind": "disk", "disk": document})
    return in_current_form(document, str(path))


def in_current_form(document: object, source: str) -> Heading[Mapping[str, object]]:
    """Return parsed JSON as a document, converted if an earlier release wrote it. Raises ClickException."""
    if not isinstance(document, dict) or document.get("schema") != SCHEMA:
        raise click.ClickException(f"{source} was not written by raftd-bench")
    version = document.get("schema_version")
    if version == 2:
        with refused_if_damaged(source):
            document = from_version_2(document) | {"schema_version": SCHEMA_VERSION}
    elif version != SCHEMA_VERSION:
        raise click.ClickException(
            f"{source} has schema version {version}, and this release reads 2 and {SCHEMA_VERSION}; use the "
            "release that wrote it"
        )
    return cast(Heading[Mapping[str, object]], document)


@contextmanager
def refused_if_damaged(source: str) -> Iterator[None]:
    """Turn the errors that a missing or invalid field causes into a ClickException."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
        reason = f"it is missing {error}" if isinstance(error, KeyError) else "a field has an invalid value"
        raise click.ClickException(f"{source} is damaged: {reason}; measure again") from None
