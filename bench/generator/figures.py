"""Summarizes the samples of a load for its saved JSON result."""

from typing import Any

from bench.generator.processes import LoadResult
from bench.generator.recorder import KIND_NAMES, Recording
from bench.model.compare import Generated
from bench.model.load import GeneratorFigures, LoadFigures, Samples
from bench.statistics import percentile_curve_ns, summarize_ns


def load_figures(result: LoadResult[Any]) -> LoadFigures:
    """Return the measurements of a load run."""
    return {**_samples(result.recording), "generator": _generator(result)}


def round_figures(result: LoadResult[Any]) -> Generated:
    """Return the measurements of one round of `compare`, in the form that external generators' results have
    too."""
    generator = _generator(result)
    return {
        **_samples(result.recording),
        "generator": "python",
        "limited": generator["limited"],
        "cpu_shares": generator["cpu_shares"],
        "wait_shares": generator["wait_shares"],
    }


def _generator(result: LoadResult[Any]) -> GeneratorFigures:
    return {
        "processes": len(result.cpu_shares),
        "cpu_shares": [round(share, 3) for share in result.cpu_shares],
        "wait_shares": [round(share, 3) for share in result.wait_shares],
        "limited": result.limited_by_generator,
        "operations_limit_reached": result.operations_limit_reached,
        "space_limit_reached": result.space_limit_reached,
    }


def _samples(recording: Recording) -> Samples:
    response = recording.latencies()
    in_window = recording.completed_in_window
    figures: Samples = {
        "duration_s": round(recording.window_s, 6),
        "operations": len(recording),
        "warmup_operations": recording.warmup,
        "late_operations": len(recording) - in_window,
        "ops_per_s": round(in_window / recording.window_s, 3) if recording.window_s else 0.0,
        "latency_ms": summarize_ns(response),
        "service_latency_ms": summarize_ns(recording.service),
        "errors": dict(recording.errors.most_common()),
        "warmup_errors": dict(recording.warmup_errors.most_common()),
        "unsent": recording.unsent,
        "delayed": recording.delayed,
        "keys_not_found": recording.not_found,
        "in_flight_at_end": recording.in_flight,
        "longest_gap_ms": round(recording.longest_gap_s() * 1000, 3),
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
