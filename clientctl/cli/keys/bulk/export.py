"""The `export` command."""

import select
from base64 import b64encode
from collections.abc import Iterable
from contextlib import suppress
from json.encoder import encode_basestring
from typing import Final

import click
lazy import trio

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.options import parse_bytes
from clientctl.cli.output.streams import DONE, NotShown, drain, say, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import BULK_CALLS_MAX
lazy from clientctl.client import Client
lazy from clientctl.recipes.concurrent_calls import for_each
lazy from raftd.shared.pb.kv_pb2 import KeyValue

_LINE_END: Final = "}\n"
_INCOMPLETE: Final = '{"error": "the export has failed here, so it is incomplete"}\n'
_ATOMIC_WRITE_BYTES: Final = getattr(select, "PIPE_BUF", 4096)


@subcommand(root, "export")
@click.argument("prefix", callback=parse_bytes)
@click.option(
    "--leased", is_flag=True, help="Include the keys that have a lease, with the time that is left."
)
def _export(settings: Settings, prefix: bytes, leased: bool) -> int:
    """They are in order, and all of one revision. Bytes that are not UTF-8 are written as key_base64 or
    value_base64. The output of a failed export ends with a line that `import` refuses.
    """
    # The last line stays open until the end, so that even a killed export leaves nothing that can be
    # imported.
    held_back, left_out = "", 0

    async def export(client: Client) -> None:
        nonlocal held_back, left_out
        async for page in client.get_pages(prefix, prefix=True):
            ttls = await _ttls_of(client, page.kvs) if leased else {}
            lines = [
                _line(pair, ttls.get(pair.lease, 0))
                for pair in page.kvs
                if not pair.lease or pair.lease in ttls
            ]
            left_out += len(page.kvs) - len(lines)
            await trio.to_thread.run_sync(drain, abandon_on_cancel=True)  # so that one page waits at most
            if lines:
                _write_unfinished((held_back + _LINE_END.join(lines)).encode())
                held_back = _LINE_END

    try:
        with_client(settings, export)
    except BaseException:
        with suppress(NotShown):
            write((held_back + _INCOMPLETE).encode())
        raise
    write(held_back.encode())
    if left_out:
        reason = "their leases have ended" if leased else "they have a lease; --leased includes them"
        say(f"Keys left out: {left_out:,}, because {reason}.")
    return DONE


def _write_unfinished(data: bytes) -> None:
    """Write in pieces that end within a line, and that a pipe takes whole or not at all. Otherwise a full
    pipe could hold only complete lines when this program is killed."""
    start = 0
    while start < len(data):
        end = start + _ATOMIC_WRITE_BYTES
        if (line_end := data.find(_LINE_END.encode(), end - len(_LINE_END), end + 1)) >= 0:
            end = line_end
        write(data[start:end])
        start = end


def _line(pair: KeyValue, ttl_s: int) -> str:
    """Return a key's line without its end."""
    line = f"{{{_member('key', pair.key)}, {_member('value', pair.value)}"
    return f'{line}, "ttl": {ttl_s}' if ttl_s else line


def _member(name: str, data: bytes) -> str:
    try:
        return f'"{name}": {encode_basestring(data.decode())}'
    except UnicodeDecodeError:
        return f'"{name}_base64": "{b64encode(data).decode()}"'


async def _ttls_of(client: Client, pairs: Iterable[KeyValue]) -> dict[int, int]:
    """Return the seconds that each of their leases has left, unless it has ended."""
    ttls = {}

    async def look_up(lease: int) -> None:
        if (reply := await client.lease_time_to_live(lease)).grantedTTL:
            ttls[lease] = max(1, reply.TTL)

    await for_each({pair.lease for pair in pairs} - {0}, look_up, BULK_CALLS_MAX)
    return ttls
