"""Tells when a run's load was not the one that was asked for."""

import math

from bench.config import DELAYED_SHARE_MAX, OPEN_LOOP_CLIENTS_MAX, TURNS_MIN
from bench.model.load import LoadDocument, Samples


def load_caveats(document: LoadDocument) -> list[str]:
    """Return a line for each way in which the load of `bench put`, `get`, `mixed` or `watch` fell short."""
    flags, lines = document["flags"], []
    # The results of checkouts before 0.1.0 have neither `delayed` nor `keys_not_found`.
    delayed, unsent = document.get("delayed", 0), document["unsent"]
    if delayed + unsent > DELAYED_SHARE_MAX * document["operations"]:
        if flags["operation"] == "watch":
            remedy = f"the writer keeps at most {OPEN_LOOP_CLIENTS_MAX:,} puts in flight; lower --rate"
        elif document["generator"]["limited"]:
            remedy = "all clients were waiting, and the generator was busy; raise --clients and --processes"
        else:
            remedy = "all clients were waiting; raise --clients"
        lines.append(f"THE RATE WAS NOT OFFERED: {delayed:,} sent late and {unsent:,} never: {remedy}")
    if not_found := document.get("keys_not_found"):
        lines.append(f"{not_found:,} READS FOUND NO KEY: leave out --no-fill, and let nothing delete bench/")
    if not flags["rate"] and not flags["total"]:
        lines += too_short(document)
    return lines


def too_short(run: Samples) -> list[str]:
    """Return a caveat if a closed loop's rate depends on whether a batch of answers just made it in time."""
    latency_s = (run["latency_ms"]["p50"] or 0.0) / 1000
    if not run["operations"] or run.get("duration_s", math.inf) >= TURNS_MIN * latency_s:
        return []
    return [f"THE RATE IS IMPRECISE: each client had fewer than {TURNS_MIN} turns; raise --seconds"]
