"""The `export` command."""

from base64 import b64encode
from collections.abc import Iterable
from json.encoder import encode_basestring

import click
lazy import trio

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.keys.bulk.export_output import ExportOutput
from clientctl.cli.options import parse_bytes
from clientctl.cli.output.streams import DONE, NOT_DONE, NotShown, drain, say, say_error
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import BULK_CALLS_MAX
lazy from clientctl.client import Client
lazy from clientctl.recipes.concurrent_calls import for_each
lazy from raftd.shared.pb.kv_pb2 import KeyValue


@subcommand(root, "export")
@click.argument("prefix", callback=parse_bytes)
@click.option(
    "--leased", is_flag=True, help="Include the keys that have a lease, along with their remaining TTL."
)
def _export(settings: Settings, prefix: bytes, leased: bool) -> int:
    """The keys are sorted, and are all read at the same revision. Bytes that are not UTF-8 are written as
    key_base64 or value_base64. If an export fails, its output ends with a line that makes `import` reject the
    file.
    """
    try:
        with ExportOutput() as output:
            left_out = with_client(
                settings, lambda client: _write_keys(client, prefix, output, leased=leased)
            )
    except NotShown as failure:
        if not failure.text:  # the reader has closed the pipe
            raise
        say_error(f"{failure.text}; the export is incomplete")
        return NOT_DONE
    if left_out:
        reason = "their leases have ended" if leased else "they have a lease; --leased includes them"
        say(f"Keys left out: {left_out:,}, because {reason}.")
    return DONE


async def _write_keys(client: Client, prefix: bytes, output: ExportOutput, *, leased: bool) -> int:
    """Write the keys with this prefix to `output`. Return how many keys were left out."""
    left_out = 0
    async for page in client.get_pages(prefix, prefix=True):
        ttls = await _ttls_of(client, page.kvs) if leased else {}
        kept = [pair for pair in page.kvs if not pair.lease or pair.lease in ttls]
        left_out += len(page.kvs) - len(kept)
        lines = [_line(pair, ttls.get(pair.lease, 0)) for pair in kept]
        await trio.to_thread.run_sync(drain, abandon_on_cancel=True)  # buffer at most one page
        output.add(lines)
    return left_out


def _line(pair: KeyValue, ttl_s: int) -> bytes:
    ttl = f', "ttl": {ttl_s}' if ttl_s else ""
    return f"{{{_json_member('key', pair.key)}, {_json_member('value', pair.value)}{ttl}}}".encode()


def _json_member(name: str, data: bytes) -> str:
    try:
        return f'"{name}": {encode_basestring(data.decode())}'
    except UnicodeDecodeError:
        return f'"{name}_base64": "{b64encode(data).decode()}"'


async def _ttls_of(client: Client, pairs: Iterable[KeyValue]) -> dict[int, int]:
    """Return the remaining seconds of each lease of these keys. Leases that have ended are omitted."""
    ttls = {}

    async def look_up(lease: int) -> None:
        if (reply := await client.lease_time_to_live(lease)).grantedTTL:
            ttls[lease] = max(1, reply.TTL)

    await for_each({pair.lease for pair in pairs} - {0}, look_up, BULK_CALLS_MAX)
    return ttls
