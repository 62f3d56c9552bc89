"""The `check perf` and `check datascale` commands."""

import os
import random
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import click
lazy import trio

from clientctl.cli.command import race, subcommand, subgroup, until_signal, with_client
from clientctl.cli.diagnosis.check_load import DATASCALE_LOADS, PERF_LOADS, Load, Measured, write_all
from clientctl.cli.options import combined
from clientctl.cli.output.streams import DONE, NEGATIVE, Interrupted, say, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.diagnosis.check_metrics import read_metric
lazy from clientctl.client import Client
lazy from clientctl.errors import NotDone
lazy from clientctl.tls import networks_of
lazy from raftd.shared import errors

PERF_SHARE_MIN: Final = 0.9
"""`check perf` fails below this fraction of the workload's target write rate."""
PERF_SLOWEST_MAX_S: Final = 0.5
"""`check perf` fails if one write takes longer."""
PERF_DEVIATION_MAX_S: Final = 0.1
"""`check perf` fails if the standard deviation of the latency is larger."""
CHECK_CLEANUP_S: Final = 30.0
"""Timeout for each cleanup step after a check: deleting a batch of keys, compacting, defragmenting."""
CHECK_DELETED_KEYS: Final = 2000
"""Keys per delete when a check cleans up."""
CHECK_PROGRESS_S: Final = 1.0
"""A check shows its progress on a terminal this often."""

_LOAD_ALIASES = {
    **{name: name for name in PERF_LOADS},
    "small": "s",
    "medium": "m",
    "large": "l",
    "xLarge": "xl",
}
_MEMORY_METRIC = "process_resident_memory_bytes"
_PERF_BYTES = (256, 1024)
_DATASCALE_BYTES = (512, 512)
"""The size of a key (without the prefix) and of a value."""
_CPU_SATURATED = 0.9
"""Above this CPU utilization, the load generator itself may be the bottleneck."""


GROUP = subgroup(root, "check")


def _check_options(prefix: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    return combined(
        click.option(
            "--load",
            type=click.Choice(list(_LOAD_ALIASES)),
            default="s",
            help="Size of the workload, from small to extra large.",
            metavar="s|m|l|xl",
        ),
        click.option(
            "--prefix",
            default=prefix,
            callback=_parse_prefix,
            help=f"Prefix of the keys to write; default {prefix}.",
        ),
        click.option("--auto-compact", is_flag=True, help="Compact the history at the end."),
        click.option("--auto-defrag", is_flag=True, help="Defragment the endpoints at the end."),
    )


def _parse_prefix(context: click.Context, parameter: click.Parameter, value: str) -> bytes:
    if not value:
        raise click.BadParameter("all keys would be deleted at the end", context, parameter)
    return os.fsencode(value)


@subcommand(GROUP, "perf")
@_check_options("/etcdctl-check-perf/")
def _perf(settings: Settings, load: str, prefix: bytes, auto_compact: bool, auto_defrag: bool) -> int:
    """Write for a minute and check the cluster's performance. Exits with 1 if it is too slow.

    The loads are 150, 1000, 8000 and 15000 writes per second from 50, 200, 500 and 1000 clients. To pass, at
    least 90 % of the writes must complete, each within 0.5 s, with a standard deviation of at most 0.1 s. The
    keys are deleted afterwards.
    """
    workload = PERF_LOADS[_LOAD_ALIASES[load]]

    async def check(client: Client) -> bool:
        keys = _Keys(client, prefix, _PERF_BYTES, auto_compact, auto_defrag)
        await keys.require_empty(settings)
        measured = await keys.write(workload)
        try:
            await keys.delete()
        finally:
            has_passed = _report_verdict(measured, workload)
        return has_passed

    return DONE if with_client(settings, check, writes=True) else NEGATIVE


def _report_verdict(measured: Measured, load: Load) -> bool:
    """Print the result of each criterion in etcdctl's wording. Returns True if all pass."""
    speed, slowest_s, deviation_s = measured.writes_per_s, measured.slowest_s, measured.deviation_s
    is_fast = speed > PERF_SHARE_MIN * load.writes_per_s
    is_latency_ok = slowest_s <= PERF_SLOWEST_MAX_S
    is_steady = deviation_s <= PERF_DEVIATION_MAX_S
    has_passed = is_fast and is_latency_ok and is_steady and not measured.errors
    lines = [
        *_error_lines(measured),
        f"PASS: Throughput is {int(speed) + 1} writes/s"
        if is_fast
        else f"FAIL: Throughput too low: {int(speed) + 1} writes/s",
        f"PASS: Slowest request took {slowest_s:f}s"
        if is_latency_ok
        else f"Slowest request took too long: {slowest_s:f}s",
        f"PASS: Stddev is {deviation_s:f}s" if is_steady else f"Stddev too high: {deviation_s:f}s",
        "PASS" if has_passed else "FAIL",
    ]
    _print_lines(*lines)
    if not has_passed and measured.cpu_utilization > _CPU_SATURATED:
        say("clientctl itself was CPU-bound, so the cluster may be faster than these results suggest.")
    return has_passed


@subcommand(GROUP, "datascale")
@_check_options("/etcdctl-check-datascale/")
def _datascale(settings: Settings, load: str, prefix: bytes, auto_compact: bool, auto_defrag: bool) -> int:
    """Write many keys, and show how much the first endpoint's memory use grows. Name a node, not a proxy.

    The loads are 10000, 100000, 1000000 and 3000000 keys of 1 KiB from 50, 200, 500 and 1000 clients. The
    keys are deleted afterwards.
    """
    if settings.directory:
        raise click.UsageError(
            "this check reads a server's metrics directly; run it on a node, without --dir"
        )
    workload = DATASCALE_LOADS[_LOAD_ALIASES[load]]

    async def check(client: Client) -> bool:
        networks = networks_of(settings.plaintext_networks)
        keys = _Keys(client, prefix, _DATASCALE_BYTES, auto_compact, auto_defrag)
        await keys.require_empty(settings)
        bytes_before = await read_metric(settings.endpoints[0], _MEMORY_METRIC, settings.tls, networks)
        _print_lines(
            f"Start data scale check for work load [{workload.keys} key-value pairs, {sum(_DATASCALE_BYTES)} "
            f"bytes per key-value, {workload.clients} concurrent clients]."
        )
        measured = await keys.write(workload)
        try:
            bytes_after = await read_metric(settings.endpoints[0], _MEMORY_METRIC, settings.tls, networks)
        finally:
            await keys.delete()
        verdict = f"PASS: Approximate system memory used : {(bytes_after - bytes_before) / (1 << 20):.2f} MB."
        _print_lines(*(_error_lines(measured) or [verdict]))
        return not measured.errors

    return DONE if with_client(settings, check, writes=True) else NEGATIVE


def _error_lines(measured: Measured) -> list[str]:
    if not measured.errors:
        return []
    counts = [f"FAIL: ERROR({text}) -> {number}" for text, number in measured.errors.items()]
    return ["FAIL: too many errors", *counts]


def _print_lines(*lines: str) -> None:
    write("".join(f"{line}\n" for line in lines).encode("utf-8", "surrogateescape"))


# A dataclass would import a lazy name that is the type of a field, even in quotes.
type _Client = Client


@dataclass(frozen=True, slots=True)
class _Keys:
    """The keys that a check writes. `sizes` are the size of a key (without the prefix) and of a value."""

    client: _Client
    prefix: bytes
    sizes: tuple[int, int]
    auto_compact: bool
    auto_defrag: bool

    async def require_empty(self, settings: Settings) -> None:
        """Raise `NotDone` if keys with the prefix already exist, because the check would delete them."""
        if (await self.client.get(self.prefix, prefix=True, limit=1, keys_only=True)).kvs:
            prefix_text = os.fsdecode(self.prefix)
            text = (
                f'prefix "{prefix_text}" has keys. Delete them first: {settings.how_to_delete(prefix_text)}'
            )
            raise NotDone(errors.FAILED_PRECONDITION, text)

    async def write(self, load: Load) -> Measured:
        """Write random keys. When interrupted, delete them and raise `Interrupted`."""
        key_bytes, value_bytes = self.sizes
        value = bytes(value_bytes)
        measured = Measured()

        def put() -> Awaitable[object]:
            return self.client.put(self.prefix + b"%0*d" % (key_bytes, random.getrandbits(63)), value)

        async def work() -> bool:
            await race(lambda: _show_progress(measured), lambda: write_all(put, load, measured))
            return True

        if not await until_signal(work):
            await self._delete_all()
            raise Interrupted("interrupted; the keys written by the check have been deleted")
        return measured

    async def delete(self) -> None:
        """Delete the keys, then compact and defragment if requested."""
        revision = await self._delete_all()
        if self.auto_compact:
            _print_lines(f"Compacting with revision {revision}")
            await self.client.compact(revision, physical=True, timeout=CHECK_CLEANUP_S)
            _print_lines(f"Compacted with revision {revision}")
        if self.auto_defrag:
            for endpoint in self.client.endpoints:
                _print_lines(f'Defragmenting "{endpoint}"')
                await self.client.defragment(endpoint, timeout=CHECK_CLEANUP_S)
                _print_lines(f'Defragmented "{endpoint}"')

    async def _delete_all(self) -> int:
        """Delete the keys in batches, because one large delete would stall the cluster. Returns the final
        revision."""
        while True:
            reply = await self.client.get(
                self.prefix, prefix=True, limit=CHECK_DELETED_KEYS, keys_only=True, timeout=CHECK_CLEANUP_S
            )
            if not reply.kvs:
                return reply.header.revision
            first, last = reply.kvs[0].key, reply.kvs[-1].key
            await self.client.delete(first, range_end=last + b"\0", timeout=CHECK_CLEANUP_S)


async def _show_progress(measured: Measured) -> None:
    """Show the number of writes on a terminal, until cancelled."""
    is_terminal = sys.stderr.isatty()
    try:
        while True:
            await trio.sleep(CHECK_PROGRESS_S)
            if is_terminal:
                say(f"\r{len(measured.times_s)} writes", end="")
    finally:
        if is_terminal:
            say("")
