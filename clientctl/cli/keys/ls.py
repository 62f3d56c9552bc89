"""The `ls` command."""

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final
lazy from base64 import b64encode

import click

from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.options import WholeNumber, parse_bytes
from clientctl.cli.output.streams import DONE, write
from clientctl.cli.output.tables import printable
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output.ranges import show_as
lazy from clientctl.folders import Entry, read_page

LS_ENTRIES: Final = 5000
"""Folders and keys per page. Each page makes the server count all keys that follow it."""

type _Listed = tuple[int, Entry]
"""An entry with the number of listed folders above it."""


@subcommand(root, "ls", formats=("json",))
@click.argument("prefix", required=False, default="", callback=parse_bytes)
@click.option("--tree", is_flag=True, help="Also show what is inside the folders.")
@click.option("--depth", type=WholeNumber(1), help="Like --tree, for at most this many levels.")
def _ls(settings: Settings, prefix: bytes, tree: bool, depth: int | None) -> int:
    """A folder is a prefix that ends with a slash, and is shown with the number of keys in it. To look
    inside one, end PREFIX with the slash. Keys that are written during a long listing may or may not appear.
    """
    is_json = settings.write_out == "json"

    async def show(client: FastStartClient) -> None:
        # What precedes the next JSON entries: the start of the document, or a comma.
        opening = b'{"entries":['
        async for listed in _walk(client, prefix, depth or (None if tree else 1)):
            if listed:
                write(opening + _json(listed) if is_json else _simple(settings, listed))
                opening = b","
        if is_json:
            write(opening.removesuffix(b",") + b"]}\n")

    with_fast_start(settings, show)
    return DONE


async def _walk(client: FastStartClient, prefix: bytes, depth: int | None) -> AsyncIterator[list[_Listed]]:
    """Yield the entries depth first, in batches. The pending batch is yielded before each read from the
    cluster."""
    # A stack instead of recursion, because a key may have any number of slashes.
    # Each frame has a folder, the rest of its current page, and the start of its next page, if any.
    stack: list[tuple[bytes, Iterator[Entry], bytes | None]] = [(prefix, iter(()), b"")]
    listed: list[_Listed] = []
    while stack:
        folder, entries, start = stack[-1]
        if (entry := next(entries, None)) is not None:
            listed.append((len(stack) - 1, entry))
            # Only folders have no mod revision.
            if not entry.mod_revision and len(stack) != depth:
                stack.append((entry.name, iter(()), b""))
        elif start is None:
            stack.pop()
        else:
            yield listed
            listed = []
            page = await read_page(client, folder, b"/", start, LS_ENTRIES)
            stack[-1] = folder, iter(page.entries), page.next
    yield listed


def _simple(settings: Settings, listed: Sequence[_Listed]) -> bytes:
    show = show_as(hex=settings.hex)
    lines = []
    for level, entry in listed:
        count = "" if entry.mod_revision else f"\t{entry.count} key{'s' * (entry.count != 1)}"
        lines.append(f"{'  ' * level}{printable(show(entry.name))}{count}\n")
    return "".join(lines).encode()


def _json(listed: Sequence[_Listed]) -> bytes:
    return b",".join(
        b'{"key":"%b","mod_revision":%d}' % (b64encode(entry.name), entry.mod_revision)
        if entry.mod_revision
        else b'{"folder":"%b","count":%d}' % (b64encode(entry.name), entry.count)
        for _, entry in listed
    )
