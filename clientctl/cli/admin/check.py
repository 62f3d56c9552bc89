"""The verbs check perf and check datascale."""

import os
import random
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from clientctl.cli.command import subgroup, until_end_of, until_signal, verb, with_client
from clientctl.cli.options import combined
from clientctl.cli.output.streams import DONE, NEGATIVE, Interrupted, say, write
from clientctl.cli.settings import Settings
from clientctl.config import (
    CHECK_CLEANUP_S,
    CHECK_DELETED_KEYS,
    CHECK_PROGRESS_S,
    DATASCALE_LOADS,
    PERF_DEVIATION_MAX_S,
    PERF_LOADS,
    PERF_SHARE_MIN,
    PERF_SLOWEST_MAX_S,
    Load,
)

if TYPE_CHECKING:
    from clientctl.cli.admin.check_load import Measured
    from clientctl.client import Client

_LOADS = {
    **{name: name for name in PERF_LOADS},
    "small": "s",
    "medium": "m",
    "large": "l",
    "xLarge": "xl",
}
_MEMORY = "process_resident_memory_bytes"
_PERF_BYTES = (256, 1024)
_DATASCALE_BYTES = (512, 512)
"""The bytes of a key behind the prefix, and those of a value."""
_BUSY = 0.9
"""With this share of a processor's time, this program may itself be what is too slow."""


def add_verbs(group: click.Group) -> None:
    """Add the group `check` to the root command."""
    check = subgroup("check", "Check a cluster's speed and its need of memory.")
    group.add_command(check)
    verb(check, "perf")(_flags("/etcdctl-check-perf/")(_perf))
    verb(check, "datascale")(_flags("/etcdctl-check-datascale/")(_datascale))


def _flags(prefix: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    return combined(
        click.option(
            "--load",
            type=click.Choice(list(_LOADS)),
            default="s",
            help="How much is written: s (small), m, l or xl.",
            metavar="s|m|l|xl",
        ),
        click.option(
            "--prefix",
            default=prefix,
            callback=_parse_prefix,
            help=f"Write keys that start so; {prefix} if not given.",
        ),
        click.option("--auto-compact", is_flag=True, help="Compact the history at the end."),
        click.option("--auto-defrag", is_flag=True, help="Defragment the endpoints at the end."),
    )


def _parse_prefix(context: click.Context, parameter: click.Parameter, value: str) -> bytes:
    if not value:
        raise click.BadParameter("all keys would be deleted at the end", context, parameter)
    return os.fsencode(value)


def _perf(settings: Settings, load: str, prefix: bytes, auto_compact: bool, auto_defrag: bool) -> int:
    """Write for a minute, and judge the cluster by it. Exits with 1 if it is too slow.

    The loads are 150, 1000, 8000 and 15000 writes per second by 50, 200, 500 and 1000 clients. At least 90 %
    of the writes have to be done, each within 0.5 s, and with a standard deviation of at most 0.1 s. The keys
    are deleted at the end.
    """
    wanted = PERF_LOADS[_LOADS[load]]

    async def check(client: "Client") -> bool:
        keys = _Keys(client, prefix, _PERF_BYTES, auto_compact, auto_defrag)
        await keys.refuse_others()
        measured = await keys.write(wanted)
        try:
            await keys.delete()
        finally:
            has_passed = _judge(measured, wanted)
        return has_passed

    return DONE if with_client(settings, check, writes=True) else NEGATIVE


def _judge(measured: "Measured", load: Load) -> bool:
    """Show how each limit was kept, in etcdctl's words. Returns True if all were."""
    speed, slowest_s, deviation_s = measured.writes_per_s, measured.slowest_s, measured.deviation_s
    is_fast = speed > PERF_SHARE_MIN * load.writes_per_s
    is_prompt, is_even = slowest_s <= PERF_SLOWEST_MAX_S, deviation_s <= PERF_DEVIATION_MAX_S
    has_passed = is_fast and is_prompt and is_even and not measured.errors
    lines = [
        *_errors(measured),
        f"PASS: Throughput is {int(speed) + 1} writes/s"
        if is_fast
        else f"FAIL: Throughput too low: {int(speed) + 1} writes/s",
        f"PASS: Slowest request took {slowest_s:f}s"
        if is_prompt
        else f"Slowest request took too long: {slowest_s:f}s",
        f"PASS: Stddev is {deviation_s:f}s" if is_even else f"Stddev too high: {deviation_s:f}s",
        "PASS" if has_passed else "FAIL",
    ]
    _show(*lines)
    if not has_passed and measured.processor_share > _BUSY:
        say("This program was short of processor time itself, so the cluster may be faster than it seems.")
    return has_passed


def _datascale(settings: Settings, load: str, prefix: bytes, auto_compact: bool, auto_defrag: bool) -> int:
    """Write many keys, and show how much more memory the first endpoint uses then. Name a node, not a proxy.

    The loads are 10000, 100000, 1000000 and 3000000 keys of 1 KiB by 50, 200, 500 and 1000 clients. The keys
    are deleted at the end.
    """
    wanted = DATASCALE_LOADS[_LOADS[load]]

    async def check(client: "Client") -> bool:
        from clientctl.connection.metrics import read_metric

        keys = _Keys(client, prefix, _DATASCALE_BYTES, auto_compact, auto_defrag)
        await keys.refuse_others()
        before = await read_metric(settings.endpoints[0], _MEMORY, settings.tls)
        _show(
            f"Start data scale check for work load [{wanted.keys} key-value pairs, {sum(_DATASCALE_BYTES)} "
            f"bytes per key-value, {wanted.clients} concurrent clients]."
        )
        measured = await keys.write(wanted)
        try:
            after = await read_metric(settings.endpoints[0], _MEMORY, settings.tls)
        finally:
            await keys.delete()
        used = f"PASS: Approximate system memory used : {(after - before) / (1 << 20):.2f} MB."
        _show(*(_errors(measured) or [used]))
        return not measured.errors

    return DONE if with_client(settings, check, writes=True) else NEGATIVE


def _errors(measured: "Measured") -> list[str]:
    if not measured.errors:
        return []
    counts = [f"FAIL: ERROR({text}) -> {number}" for text, number in measured.errors.items()]
    return ["FAIL: too many errors", *counts]


def _show(*lines: str) -> None:
    write("".join(f"{line}\n" for line in lines).encode("utf-8", "surrogateescape"))


@dataclass(frozen=True, slots=True)
class _Keys:
    """The keys that a check writes. `sizes` are the bytes of a key behind the prefix, and of a value."""

    client: "Client"
    prefix: bytes
    sizes: tuple[int, int]
    auto_compact: bool
    auto_defrag: bool

    async def refuse_others(self) -> None:
        """Raise `NotDone` if there are keys with the prefix, because the check would delete them."""
        from clientctl.errors import NotDone
        from raftd.shared import errors

        if (await self.client.get(self.prefix, prefix=True, limit=1, keys_only=True)).kvs:
            shown = os.fsdecode(self.prefix)
            text = f'prefix "{shown}" has keys. Delete with clientctl del --prefix {shown} first'
            raise NotDone(errors.FAILED_PRECONDITION, text)

    async def write(self, load: Load) -> "Measured":
        """Write random keys. When interrupted, delete them and raise `Interrupted`."""
        from clientctl.cli.admin.check_load import Measured, write_all

        key_bytes, value_bytes = self.sizes
        value, measured = bytes(value_bytes), Measured()

        def put() -> "Awaitable[object]":
            return self.client.put(self.prefix + b"%0*d" % (key_bytes, random.getrandbits(63)), value)

        async def work() -> bool:
            await until_end_of(lambda: _show_progress(measured), lambda: write_all(put, load, measured))
            return True

        if not await until_signal(work):
            await self._delete_all()
            raise Interrupted("interrupted; the keys of the check are deleted")
        return measured

    async def delete(self) -> None:
        """Delete the keys, and then compact and defragment if the user wants it."""
        revision = await self._delete_all()
        if self.auto_compact:
            _show(f"Compacting with revision {revision}")
            await self.client.compact(revision, physical=True, timeout=CHECK_CLEANUP_S)
            _show(f"Compacted with revision {revision}")
        for endpoint in self.client.endpoints if self.auto_defrag else ():
            _show(f'Defragmenting "{endpoint}"')
            await self.client.defragment(endpoint, timeout=CHECK_CLEANUP_S)
            _show(f'Defragmented "{endpoint}"')

    async def _delete_all(self) -> int:
        """Delete the keys in parts, because a cluster does nothing else meanwhile. Returns the revision."""
        while True:
            found = await self.client.get(
                self.prefix, prefix=True, limit=CHECK_DELETED_KEYS, keys_only=True, timeout=CHECK_CLEANUP_S
            )
            if not found.kvs:
                return found.header.revision
            first, last = found.kvs[0].key, found.kvs[-1].key
            await self.client.delete(first, last + b"\0", timeout=CHECK_CLEANUP_S)


async def _show_progress(measured: "Measured") -> None:
    """Show the number of writes on a terminal, until cancelled."""
    import trio

    is_terminal = sys.stderr.isatty()
    try:
        while True:
            await trio.sleep(CHECK_PROGRESS_S)
            if is_terminal:
                print(f"\r{len(measured.times_s)} writes", end="", file=sys.stderr, flush=True)
    finally:
        if is_terminal:
            say("")
