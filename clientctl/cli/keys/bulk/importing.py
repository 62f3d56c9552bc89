"""The `import` command."""

import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from struct import Struct
from typing import IO, Final

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import parse_prefix
from clientctl.cli.output.quoting import quoted
from clientctl.cli.output.streams import DONE, NEGATIVE, NOT_DONE, Interrupted, say, say_error, write_line
from clientctl.cli.output.tables import printable
from clientctl.cli.parsing import InvalidInput
from clientctl.cli.passwords import password_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import BULK_CALLS_MAX, TXN_OPERATIONS
lazy from clientctl.cli.keys.bulk.key_files import BadFile, Record, place_of, records_in
lazy from clientctl.cli.keys.bulk.loading import Batch, Loader, Refused, State
lazy from clientctl.client import Client
lazy from clientctl.errors import KeyValueError
lazy from clientctl.recipes.concurrent_calls import for_each
lazy from raftd.shared.bolt.scratch_map import ScratchMap, scratch_map

IMPORT_BATCH_BYTES: Final = 512 << 10
"""Keys and values per transaction of `import`, unless a single key is larger."""

_TTL_AND_NUMBER: Final = Struct("qq")


@subcommand(root, "import")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--format",
    type=click.Choice(("jsonl", "etcdctl", "object"), case_sensitive=False),
    default="jsonl",
    help="The output of `export`, that of `get -w json`, or one JSON object of keys and values.",
)
@click.option("--prefix", callback=parse_prefix, help="Put this before each key.")
@click.option("--overwrite", is_flag=True, help="Replace the values that differ.")
@click.option("--dry-run", is_flag=True, help="List the new and the different keys, and change nothing.")
def _import(settings: Settings, file: str, format: str, prefix: bytes, overwrite: bool, dry_run: bool) -> int:
    """All of them are checked before the first is written. No key is deleted, and an equal one is left alone.
    If this is interrupted, run it again.

    With --dry-run, exits with 1 if a key is new or different.
    """
    if file == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed")
    password_of(settings)  # on standard input, it comes first
    try:
        with scratch_map() as scratch, click.open_file(file, "rb") as stream:
            job = _Import(scratch, overwrites=overwrite)
            job.read(stream, format, prefix)
            return with_client(settings, job.compare if dry_run else job.run, writes=not dry_run)
    except (BadFile, OSError) as error:
        raise InvalidInput(f"{error}; nothing was changed") from None
    except Refused as refused:
        where = f"{place_of(refused.record, format)}, {quoted(refused.record.key[:200])}"
        say_error(f"{where}: {refused.text}; {job.progress()}")
        return NOT_DONE
    except KeyValueError as error:
        if job.has_begun_writing:
            error.add_note(f"So far, {job.progress()}.")
        raise
    except Interrupted:
        raise Interrupted(f"interrupted; {job.progress()}") from None


class _Import:
    """The records of a file, kept on disk in the order of their keys, and how far they have been written."""

    def __init__(self, scratch: ScratchMap, *, overwrites: bool) -> None:
        self._scratch = scratch
        self._overwrites = overwrites
        self._count = 0
        self._written: Counter[State] = Counter()
        self.has_begun_writing = False

    def read(self, file: IO[bytes], format: str, prefix: bytes) -> None:
        """Raises BadFile or OSError."""
        leased = 0
        for record in records_in(file, format):
            if not (key := prefix + record.key):
                raise BadFile(f"{place_of(record, format)}: the key is empty")
            if record.ttl is None:
                leased += 1
            elif self._scratch.add(key, _TTL_AND_NUMBER.pack(record.ttl, record.number) + record.value):
                self._count += 1
            else:
                raise BadFile(f"{place_of(record, format)}: the key {quoted(record.key[:200])} is repeated")
        if leased:
            say(f"Keys left out: {leased:,}, because they had a lease, whose TTL is not in the file.")

    async def compare(self, client: Client) -> int:
        """List the keys that an import would write, and return the exit status."""
        loader, found = Loader(client, overwrites=False), Counter[State]()
        for batch in self._batches():
            found.update(states := await loader.states_of(batch))
            due = [
                (record, state)
                for record, state in zip(batch, states, strict=True)
                if state is not State.EQUAL
            ]
            if due:
                write_line("\n".join(f"{state}\t{printable(record.key)}" for record, state in due))
        say(", ".join(f"{found[state]:,} {state}" for state in State))
        return DONE if found[State.EQUAL] == self._count else NEGATIVE

    async def run(self, client: Client) -> int:
        """Check all records, then write them, and return the exit status."""
        loader = Loader(client, overwrites=self._overwrites)
        largest: list[Record] = []

        async def check(batch: Batch) -> None:
            if due := await loader.check(batch):
                largest[:] = [max((*largest, *due), key=lambda record: len(record.key) + len(record.value))]

        async def write(batch: Batch) -> None:
            self._written.update(await loader.write(batch))

        await self._for_each_batch("Checking", check)
        if largest:
            await loader.check_writing(largest, with_values=True)
            self.has_begun_writing = True
            await self._for_each_batch("Writing ", write)
        created, replaced = self._written[State.NEW], self._written[State.DIFFERENT]
        write_line(
            f"{created:,} created, {replaced:,} replaced, {self._count - created - replaced:,} unchanged"
        )
        return DONE

    def progress(self) -> str:
        """Say how far the import has come."""
        if not self.has_begun_writing:
            return "nothing was changed"
        counts = f"{self._written.total():,} of {self._count:,}"
        return f"at least {counts} keys are in place, and the same command finishes the import"

    async def _for_each_batch(self, label: str, operate: Callable[[Batch], Awaitable[None]]) -> None:

        async def operate_and_show(batch: Batch) -> None:
            await operate(batch)
            if is_shown:
                bar.update(len(batch))

        bar = click.progressbar(length=self._count, label=label, file=sys.stderr)
        with bar if (is_shown := sys.stderr is not None and sys.stderr.isatty()) else nullcontext():
            await for_each(self._batches(), operate_and_show, BULK_CALLS_MAX)

    def _batches(self) -> Iterator[Batch]:
        batch: list[Record] = []
        size_bytes = 0
        for key, packed in self._scratch.items():
            size_bytes += len(key) + len(packed)
            if batch and (len(batch) == TXN_OPERATIONS or size_bytes > IMPORT_BATCH_BYTES):
                yield batch
                batch, size_bytes = [], len(key) + len(packed)
            batch.append(Record(key, packed[_TTL_AND_NUMBER.size :], *_TTL_AND_NUMBER.unpack_from(packed)))
        if batch:
            yield batch
