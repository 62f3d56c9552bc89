"""Ranks a server's clients and key prefixes, for `clientctl top` and the status page."""

import heapq
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from raftd.serving.usage.client import CONNECTION, HOST, PROXY, Client, host_of
from raftd.serving.usage.operations import prefix_of
from raftd.serving.usage.registry import Clients
from raftd.serving.usage.samples import SAMPLES_MAX
from raftd.shared.pb.usage_pb2 import ClientUsage, PrefixUsage, TopResponse

TOP_ROWS: Final = 20
"""The default number of rows for each measure."""

_CLIENT_MEASURES: Final = (
    *("calls_per_second", "received_bytes_per_second", "sent_bytes_per_second", "refusals_per_second"),
    *("in_flight", "streams", "watches", "connections"),
)
_PREFIX_MEASURES: Final = ("calls_per_second", "bytes_per_second", "refusals_per_second", "watches")
TOP_ROWS_MAX: Final = 10 * TOP_ROWS


def top(
    clients: Clients, owners: Iterable[str], rows: int, reports: Mapping[str, TopResponse] | None = None
) -> TopResponse:
    """Return the top `rows` clients and prefixes by each measure. `owners` has the owner's name of each open
    connection, and `reports` has each proxy's own table, by its name."""
    rows = min(rows or TOP_ROWS, TOP_ROWS_MAX)
    seconds = max(time.monotonic() - clients.counted_since, 1.0)
    usage, prefixes = _clients(clients, owners, seconds, rows), _prefixes(clients, seconds, rows)
    if reports:
        _merge(usage, prefixes, reports)
    return TopResponse(
        seconds=seconds,
        clients=_highest(usage.values(), _CLIENT_MEASURES, rows),
        prefixes=_highest(prefixes.values(), _PREFIX_MEASURES, rows),
    )


def _clients(clients: Clients, owners: Iterable[str], seconds: float, rows: int) -> dict[str, ClientUsage]:
    """Return the candidates for the table. Messages are built only for these candidates, since there may be
    very many clients."""
    measures = {name: _measures(client, seconds) for name, client in clients.by_name.items()}
    hosts: dict[str, list[list[float]]] = {}
    for name, client in clients.by_name.items():
        if name.startswith(CONNECTION):
            hosts.setdefault(HOST + host_of(client.address), []).append(measures[name])
    for owner, count in Counter(owners).items():
        if owner.startswith(HOST):
            hosts.setdefault(owner, []).append([0.0] * (len(_CLIENT_MEASURES) - 1) + [count])
        else:
            measures.setdefault(owner, [0] * len(_CLIENT_MEASURES))[-1] = count
    for host, parts in hosts.items():
        total = [sum(column) for column in zip(*parts, strict=True)]
        # A host gets a row of its own only if it has several connections. `parts` has one entry for each
        # connection that has made calls, and one for the count of open connections, which is the last
        # measure.
        if len(parts) > 2 or total[-1] > 1:
            measures[host] = total
    usage = {}
    for column in range(len(_CLIENT_MEASURES)):
        for _, name in heapq.nlargest(
            rows, [(measure[column], name) for name, measure in measures.items() if measure[column]]
        ):
            usage[name] = row = ClientUsage(name=name)
            row.address = clients.by_name[name].address if name in clients.by_name else ""
            for field, value in zip(_CLIENT_MEASURES, measures[name], strict=True):
                setattr(row, field, value if field.endswith("_second") else int(value))
    return usage


def _measures(client: Client, seconds: float) -> list[float]:
    counts = client.calls, client.received_bytes, client.sent_bytes, client.refusals
    rates = [(now + before) / seconds for now, before in zip(counts, client.previous, strict=True)]
    return [*rates, max(client.in_flight, 0), client.streams, client.watches, 0]


def _prefixes(clients: Clients, seconds: float, rows: int) -> dict[bytes, PrefixUsage]:
    usage: dict[bytes, PrefixUsage] = {}
    calls_of: Counter[tuple[bytes, str]] = Counter()
    for counts in (clients.samples.previous, clients.samples.current):
        for (prefix, name), (calls, size_bytes, refusals) in counts.items():
            row = usage.get(prefix) or usage.setdefault(prefix, PrefixUsage(prefix=prefix))
            row.calls_per_second += calls / seconds
            row.bytes_per_second += size_bytes / seconds
            row.refusals_per_second += refusals / seconds
            calls_of[prefix, name] += calls
    for (prefix, name), _ in calls_of.most_common():
        usage[prefix].client = usage[prefix].client or name
    for client in heapq.nlargest(rows, clients.by_name.values(), key=lambda client: client.watches):
        for prefix, watches in _watched_prefixes(client).items():
            row = usage.get(prefix) or usage.setdefault(prefix, PrefixUsage(prefix=prefix))
            row.client = row.client or client.name
            row.watches += watches
    return usage


def _watched_prefixes(client: Client) -> dict[bytes, int]:
    """Estimate a client's watches by prefix, from evenly spaced streams and keys."""
    step = 1 + len(client.watched_keys) // SAMPLES_MAX
    keys = [key for keys_of in islice(client.watched_keys.values(), 0, None, step) for key in keys_of()]
    keys = keys[:: 1 + len(keys) // SAMPLES_MAX]
    counts = Counter(map(prefix_of, keys))
    return {prefix: round(count * client.watches / len(keys)) for prefix, count in counts.items()}


def added_up(tables: Sequence[TopResponse], rows: int) -> TopResponse:
    """Return the `rows` highest in each measure of servers that have no call in common."""
    rows = min(rows or TOP_ROWS, TOP_ROWS_MAX)
    clients, prefixes = _sums(tables)
    return TopResponse(
        seconds=max(table.seconds for table in tables),
        clients=_highest(clients.values(), _CLIENT_MEASURES, rows),
        prefixes=_highest(prefixes.values(), _PREFIX_MEASURES, rows),
    )


def _sums(tables: Iterable[TopResponse]) -> tuple[dict[str, ClientUsage], dict[bytes, PrefixUsage]]:
    clients: dict[str, ClientUsage] = {}
    prefixes: dict[bytes, PrefixUsage] = {}
    for table in tables:
        for client in table.clients:
            row = clients.setdefault(client.name, ClientUsage(name=client.name))
            row.address = row.address or client.address
            _add(row, client, _CLIENT_MEASURES)
        for part in table.prefixes:
            total = prefixes.setdefault(part.prefix, PrefixUsage(prefix=part.prefix, client=part.client))
            if part.calls_per_second > total.calls_per_second:
                total.client = part.client
            _add(total, part, _PREFIX_MEASURES)
    return clients, prefixes


def _merge(
    usage: dict[str, ClientUsage], prefixes: dict[bytes, PrefixUsage], reports: Mapping[str, TopResponse]
) -> None:
    """Add the proxies' rows. The node sees some of the same calls itself, so the higher figure counts."""
    reported, reported_prefixes = _sums(reports.values())
    for proxy, report in reports.items():
        for name in {client.name for client in report.clients}:
            reported[name].via.append(proxy.removeprefix(PROXY))
    for name, row in reported.items():
        direct = usage.get(name)
        if direct is not None and direct.calls_per_second > 2 * row.calls_per_second:
            # Most of its calls bypass the proxies.
            usage[name] = _larger(direct, row, _CLIENT_MEASURES)
        else:
            usage[name] = _larger(row, direct, _CLIENT_MEASURES)
    for prefix, total in reported_prefixes.items():
        own = prefixes.get(prefix)
        if (
            own is not None
            and own.calls_per_second > total.calls_per_second
            and not own.client.startswith(PROXY)
        ):
            total.client = own.client
        prefixes[prefix] = _larger(total, own, _PREFIX_MEASURES)


def _add[Row: (ClientUsage, PrefixUsage)](total: Row, row: Row, measures: Iterable[str]) -> None:
    for field in measures:
        setattr(total, field, getattr(total, field) + getattr(row, field))


def _larger[Row: (ClientUsage, PrefixUsage)](row: Row, other: Row | None, measures: Iterable[str]) -> Row:
    """Raise each measure of `row` to that of `other` if that is higher, and return `row`."""
    for field in measures:
        setattr(row, field, max(getattr(row, field), getattr(other, field, 0)))
    return row


def _highest[Row: (ClientUsage, PrefixUsage)](
    candidates: Iterable[Row], measures: Iterable[str], rows: int
) -> list[Row]:
    """Return the rows that are among the top `rows` by any measure, those with the most calls first."""
    listed = list(candidates)
    chosen: set[int] = set()
    for field in measures:
        values = [(getattr(row, field), index) for index, row in enumerate(listed)]
        chosen.update([index for value, index in heapq.nlargest(rows, values) if value])
    return sorted([listed[index] for index in sorted(chosen)], key=lambda row: -row.calls_per_second)
