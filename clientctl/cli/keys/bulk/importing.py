"""The `import` command."""

import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from functools import partial
from struct import Struct
from typing import IO, Final

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import parse_name, parse_prefix
from clientctl.cli.output.quoting import quoted
from clientctl.cli.output.streams import (
    DONE,
    NEGATIVE,
    NOT_DONE,
    Interrupted,
    say,
    say_error,
    write,
    write_line,
)
from clientctl.cli.output.tables import printable
from clientctl.cli.parsing import InvalidInput
from clientctl.cli.passwords import password_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import BULK_CALLS_MAX, TXN_OPERATIONS
lazy from clientctl.cli.keys.bulk.calls import Batch, Calls, Refused
lazy from clientctl.cli.keys.bulk.comparing import State, compare_all
lazy from clientctl.cli.keys.bulk.key_files import BadFile, Record, place_of, records_in
lazy from clientctl.cli.keys.bulk.loading import check_batch, write_batch
lazy from clientctl.cli.keys.bulk.preflight import check_size, txn_bytes
lazy from clientctl.cli.keys.bulk.pruning import Pruning
lazy from clientctl.cli.keys.bulk.tally import Tally
lazy from clientctl.client import Client
lazy from clientctl.errors import KeyValueError, OutcomeUnknown
lazy from clientctl.recipes.concurrent_calls import for_each
lazy from raftd.shared.bolt.scratch_map import ScratchMap, scratch_map

IMPORT_BATCH_BYTES: Final = 512 << 10
"""Keys and values per transaction of `import`, unless a single key is larger."""

_TTL_AND_NUMBER: Final = Struct("qq")


@subcommand(root, "import")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--format",
    type=click.Choice(("jsonl", "consul", "etcdctl", "object"), case_sensitive=False),
    default="jsonl",
    help=(
        "The input format: the output of `export`, `consul kv export` or `get -w json`, or a JSON object "
        "that maps keys to values."
    ),
)
@click.option("--prefix", callback=parse_prefix, help="Prepend this prefix to each key.")
@click.option(
    "--overwrite",
    is_flag=True,
    help="Overwrite existing keys that differ in their value or in whether they expire.",
)
@click.option(
    "--prune",
    callback=parse_name,
    metavar="PREFIX",
    allow_from_autoenv=False,
    help="Also delete the keys under PREFIX that the file lacks, except for those with a lease.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the keys that are new, different or to be deleted, without changing anything.",
)
def _import(
    settings: Settings,
    file: str,
    format: str,
    prefix: bytes,
    overwrite: bool,
    prune: bytes | None,
    dry_run: bool,
) -> int:
    """All keys are checked before any is written. Keys that already have the same value are left unchanged.
    If the import is interrupted, run it again.

    Nothing is deleted without --prune. Its PREFIX includes that of --prefix, and a key that someone writes
    during the import stays.

    With --dry-run, exits with 1 if anything would change.
    """
    if file == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed")
    if prune and not prune.startswith(prefix):
        raise click.UsageError(
            f"--prune must begin with the --prefix {quoted(prefix)}, or it would delete unrelated keys"
        )
    password_of(settings)  # read it now: on standard input, the password precedes the file
    job = _Import(settings, prune, overwrites=overwrite)
    try:
        with scratch_map(has_large_values=True) as scratch, click.open_file(file, "rb") as stream:
            job.read(stream, format, prefix, scratch)
            return with_client(settings, job.compare if dry_run else job.run, writes=not dry_run)
    except Refused as refused:
        where = f"{place_of(refused.record, format)}, {quoted(refused.record.key[:200])}"
        say_error(f"{where}: {refused.text}; {job.progress(can_resume=False)}")
        return NOT_DONE
    except KeyValueError as error:  # some are OSErrors too
        failure = OutcomeUnknown.from_status(error.as_status()) if job.tally.in_doubt else error
        if job.has_begun_writing:
            failure.add_note(f"So far, {job.progress()}.")
        raise failure from None
    except (BadFile, OSError, MemoryError) as error:
        cause = "out of memory" if isinstance(error, MemoryError) else str(error)
        if not job.has_begun_writing:
            raise InvalidInput(f"{cause}; {job.progress()}") from None
        say_error(f"{cause}; {job.progress()}")
        return NOT_DONE
    except Interrupted:
        raise Interrupted(f"interrupted; {job.progress()}") from None


class _Import:
    """The records of a file, kept on disk in the order of their keys, and how far they have been written."""

    _scratch: ScratchMap

    def __init__(self, settings: Settings, prune: bytes | None, *, overwrites: bool) -> None:
        self._settings = settings
        self._pruning = Pruning(prune, self._is_in_file) if prune else None
        self._left_out_keys: set[bytes] = set()
        self._overwrites = overwrites
        self._record_count = 0
        self.tally = Tally()
        self._has_begun_putting = False

    def read(self, file: IO[bytes], format: str, prefix: bytes, scratch: ScratchMap) -> None:
        """Read all records of the file into `scratch`. Raises BadFile or OSError."""
        self._scratch, is_prefix_used = scratch, False
        for record in records_in(file, format):
            if not (key := prefix + record.key):
                raise BadFile(f"{place_of(record, format)}: the key is empty")
            is_prefix_used |= self._pruning is not None and key.startswith(self._pruning.prefix)
            if record.ttl is None:
                self._left_out_keys.add(key)
            elif self._scratch.add(key, _TTL_AND_NUMBER.pack(record.ttl, record.number) + record.value):
                self._record_count += 1
            else:
                raise BadFile(
                    f"{place_of(record, format)}: the key {quoted(record.key[:200])} appears more than once"
                )
        if self._pruning and not is_prefix_used:
            raise BadFile(
                f"the file has no key under {quoted(self._pruning.prefix)}, so --prune would delete them "
                "all; check --prefix, or use `del --prefix`"
            )
        if leased_count := len(self._left_out_keys):
            say(f"Keys left out: {leased_count:,}, because they had a lease, whose TTL is not in the file.")

    def _is_in_file(self, key: bytes) -> bool:
        return key in self._left_out_keys or key in self._scratch

    async def compare(self, client: Client) -> int:
        """List the keys that an import would write, and return the exit status."""
        calls = Calls(client)
        states = Counter[State]()
        for batch in self._batches():
            comparisons = await compare_all(calls, batch)
            states.update(entry.state for entry in comparisons)
            if to_write := [entry for entry in comparisons if entry.state is not State.EQUAL]:
                write_line("\n".join(f"{entry.state}\t{printable(entry.record.key)}" for entry in to_write))
        counts = [f"{states[state]:,} {state}" for state in State]
        deletions = 0
        if self._pruning:
            await self._pruning.begin(calls, writes=False)
            async for surplus in self._pruning.surplus(calls):
                write("".join(f"delete\t{printable(pair.key)}\n" for pair in surplus).encode())
                deletions += len(surplus)
            counts.append(f"{deletions:,} to delete")
        say(", ".join(counts))
        self._report_spared()
        return DONE if states[State.EQUAL] == self._record_count and not deletions else NEGATIVE

    async def run(self, client: Client) -> int:
        """Check all records, then write them, and return the exit status."""
        calls = Calls(client)
        overwrites = self._overwrites
        largest: list[Record] = []  # the largest record to write, if there is one

        async def check(batch: Batch) -> None:
            if to_write := await check_batch(calls, batch, overwrites=overwrites):
                largest[:] = [max((*largest, *to_write), key=txn_bytes)]

        if self._pruning:
            await self._pruning.begin(calls, writes=True)
        await self._for_each_batch("Checking", check)
        if largest:
            await check_size(calls, largest[0])
            self._has_begun_putting = True
            await self._for_each_batch(
                "Writing ", partial(write_batch, calls, self.tally, overwrites=overwrites)
            )
        created, replaced = self.tally.states[State.NEW], self.tally.states[State.DIFFERENT]
        unchanged = self._record_count - created - replaced
        counts = f"{created:,} created, {replaced:,} replaced, {unchanged:,} unchanged"
        if self._pruning:
            await self._pruning.run(calls)
            counts += f", {self._pruning.deleted:,} deleted"
        write_line(counts)
        if self._pruning and self._pruning.deleted:
            write_line(f"To restore the deleted keys: {self._how_to_undo(self._pruning)}")
        self._report_spared()
        if unconfirmed := self.tally.unconfirmed:
            say(
                f"Keys counted as written although the reply was lost: {unconfirmed:,}. They are in the "
                "cluster."
            )
        return DONE

    def _report_spared(self) -> None:
        if self._pruning and self._pruning.leased:
            say(f"Keys not deleted because they have a lease: {self._pruning.leased:,}.")
        if self._pruning and self._pruning.written_meanwhile:
            say(f"Keys not deleted because they were written meanwhile: {self._pruning.written_meanwhile:,}.")

    def _how_to_undo(self, pruning: Pruning) -> str:
        prefix = os.fsdecode(pruning.prefix)
        return self._settings.command_for(prefix, "undelete", "--rev", str(pruning.undo_revision))

    @property
    def has_begun_writing(self) -> bool:
        return self._has_begun_putting or bool(self._pruning and self._pruning.undo_revision)

    def progress(self, *, can_resume: bool = True) -> str:
        """Say how far the import has come."""
        if self._pruning and self._pruning.undo_revision:
            return (
                f"all keys are in place, and at least {self._pruning.deleted:,} others are deleted; run the "
                f"same command again to finish, or restore them with `{self._how_to_undo(self._pruning)}`"
            )
        if not self.has_begun_writing:
            return "nothing was changed"
        counts = f"at least {self.tally.states.total():,} of {self._record_count:,} keys are in place"
        return f"{counts}; run the same command again to finish the import" if can_resume else counts

    async def _for_each_batch(self, label: str, operate: Callable[[Batch], Awaitable[None]]) -> None:

        async def operate_and_show(batch: Batch) -> None:
            await operate(batch)
            if is_shown:
                bar.update(len(batch))

        is_shown = sys.stderr is not None and sys.stderr.isatty()
        bar = click.progressbar(length=self._record_count, label=label, file=sys.stderr)
        with bar if is_shown else nullcontext():
            await for_each(self._batches(), operate_and_show, BULK_CALLS_MAX)

    def _batches(self) -> Iterator[Batch]:
        batch: list[Record] = []
        size_bytes = 0
        for key, packed in self._scratch.items():
            size_bytes += len(key) + len(packed)
            if batch and (len(batch) == TXN_OPERATIONS or size_bytes > IMPORT_BATCH_BYTES):
                yield batch
                batch = []
                size_bytes = len(key) + len(packed)
            ttl, number = _TTL_AND_NUMBER.unpack_from(packed)
            batch.append(Record(key, packed[_TTL_AND_NUMBER.size :], ttl, number))
        if batch:
            yield batch
