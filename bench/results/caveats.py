"""Warns when a run's operations failed, or when its load differed from what was requested."""

import math
from collections import Counter
from collections.abc import Iterable
from typing import cast

from bench.config import DELAYED_SHARE_MAX, OPEN_LOOP_CLIENTS_MAX, TURNS_MIN
from bench.model.failover import Totals
from bench.model.load import LoadDocument, Outcomes, Samples
from bench.tables import counted


def errors_of(runs: Iterable[Outcomes | Totals]) -> Counter[str]:
    """Count the failed operations of these runs by their error, including those of the warm-up."""
    errors: Counter[str] = Counter()
    for run in runs:
        errors.update(run["errors"])
        errors.update(cast(Outcomes, run).get("warmup_errors", {}))
    return errors


def failure_of(errors: Counter[str]) -> str | None:
    """Return why a run with these errors has failed, or None if there are none."""
    if not errors:
        return None
    ((commonest, _),) = errors.most_common(1)
    return f"{counted(errors.total(), 'operation')} failed{', most' * (len(errors) > 1)} with: {commonest}"


def load_caveats(document: LoadDocument) -> list[str]:
    """Return a line for each way in which the load of `bench put`, `get`, `mixed` or `watch` fell short."""
    flags = document["flags"]
    lines = []
    # The earliest results of schema version 2 have neither `delayed` nor `keys_not_found`.
    delayed = document.get("delayed", 0)
    unsent = document["unsent"]
    if delayed + unsent > DELAYED_SHARE_MAX * document["operations"]:
        if flags["operation"] == "watch":
            remedy = f"the writer keeps at most {OPEN_LOOP_CLIENTS_MAX:,} puts in flight; lower --rate"
        elif document["generator"]["limited"]:
            remedy = "all clients were waiting, and the generator was busy; raise --clients and --processes"
        else:
            remedy = "all clients were waiting; raise --clients"
        lines.append(
            f"THE TARGET RATE WAS NOT REACHED: {delayed:,} sent late and {unsent:,} never sent: {remedy}"
        )
    if not_found := document.get("keys_not_found"):
        lines.append(
            f"{not_found:,} READS FOUND NO KEY: leave out --no-fill, and make sure that nothing deletes "
            "bench/"
        )
    if not flags["rate"] and not flags["total"]:
        lines += too_short(document)
    return lines


def too_short(run: Samples) -> list[str]:
    """Return a caveat if a closed loop was so short that one more batch of answers would change its rate
    noticeably."""
    latency_s = (run["latency_ms"]["p50"] or 0.0) / 1000
    if not run["operations"] or run.get("duration_s", math.inf) >= TURNS_MIN * latency_s:
        return []
    return [f"THE RATE IS IMPRECISE: each client made fewer than {TURNS_MIN} calls; raise --seconds"]
