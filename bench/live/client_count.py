"""Chooses the number of clients for the run that measures the throughput. No I/O."""

from collections.abc import Sequence

from bench.model.measure import Step


def clients_within(bound_ms: float, steps: Sequence[Step]) -> int:
    """Estimate the number of clients at which the p99 latency reaches `bound_ms`. `steps` are short runs with
    increasing numbers of clients, each of which sends its next call when it has the last answer.

    Each step yields an estimate, and the highest one wins, so a pause that spoils one step matters little.
    The result has no jumps: if a step's p99 rises by 1 %, the number of clients falls by at most 2 %.
    """
    usable = [
        (step["clients"], p99_ms)
        for step in steps
        if step["operations"]
        and not (step["errors"] or step.get("warmup_errors"))
        and (p99_ms := step["latency_ms"]["p99"])
    ]
    estimates = [1.0]
    for position, (clients, p99_ms) in enumerate(usable):
        headroom = bound_ms / p99_ms
        if headroom >= 1:
            # Once the cluster is saturated, latency grows in proportion to the clients.
            next_clients, _ = usable[min(position + 1, len(usable) - 1)]
            estimates.append(min(clients * headroom, next_clients))
        else:
            # Latency falls more slowly than the number of clients, so cut deeper than in proportion.
            estimates.append(clients * headroom**2)
    return round(max(estimates))
