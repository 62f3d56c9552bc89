"""Converts the documents of schema version 2, which 0.5.0 and earlier wrote, to the current form."""

from typing import Any

from bench.results.caveats import errors_of
from bench.results.measure_runs import is_refusal


def from_version_2(document: dict[str, Any]) -> dict[str, Any]:
    """Return the converted document. A damaged one raises LookupError, TypeError or AttributeError."""
    if document["kind"] == "measure":
        return _measure(document)
    if document["kind"] == "compare" and document["flags"].get("sync_delay_ms"):
        return document | {"flags": document["flags"] | {"lmdb_sync_undelayed": True}}
    return document


def _measure(document: dict[str, Any]) -> dict[str, Any]:
    """Convert a `measure` document. Its "sustainable rate" cannot be compared with a throughput, so it is
    dropped, along with its p99 bound. Of the runs that searched for that rate, only those with errors other
    than overload are kept, so that a failed result still counts as failed."""
    attempts = [run for search in document.get("sustainable", {}).values() for run in search["attempts"]]
    failed = [run for run in attempts if not all(map(is_refusal, errors_of([run])))]
    return {
        "machines": [],
        **{name: value for name, value in document.items() if name != "sustainable"},
        "flags": {"local": False, **document["flags"], "p99_ms": None, "min_rate": None},
        "runs": document["runs"] + failed,
        "throughput": {},
        "half_load": {},
        "min_rate": None,
    }
