"""The `put`, `get` and `del` commands, and the same three as lines of a transaction."""

import os
import re
import shlex
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click

from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.global_flags import typed_flags
from clientctl.cli.input_lines import read_input
from clientctl.cli.keys.conditions import (
    IF_ABSENT,
    IF_UNCHANGED,
    ConditionIsFalse,
    conditions_on,
    delete_if,
    put_if,
)
from clientctl.cli.limits import VALUE_BYTES_MAX
from clientctl.cli.options import (
    FROM_KEY,
    INT64,
    KEYS_TO_CHANGE,
    PREFIX,
    TTL,
    check_range,
    combined,
    consistency_option,
    keys_to_change,
    parse_bytes,
    parse_lease_id,
)
from clientctl.cli.output.formats import ALL_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, NEGATIVE, is_read_by_person, say, say_error, write
from clientctl.cli.parsing import Command
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output import replies
lazy from clientctl.cli.output.quoting import quoted
lazy from clientctl.cli.output.ranges import RangeOutput, range_output
lazy from clientctl.connection.page_reader import PageReader
lazy from clientctl.errors import KeyValueError, NotDone
lazy from clientctl.requests import Consistency, delete_request, put_request, range_request
lazy from raftd.shared.errors import LEASE_NOT_FOUND
lazy from raftd.shared.pb.kv_pb2 import KeyValue
lazy from raftd.shared.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    ResponseHeader,
)

_SORT_TARGETS = ("key", "version", "create", "modify", "value")
_LIKE_SECONDS = r"[1-9]\d{0,6}"
"""Matches a --lease that was probably meant as a number of seconds. The lease ids that servers choose are
much longer."""
_ORDERS = ("ascend", "descend")


class _ChoiceOrEmpty(click.Choice[str]):
    """A choice that also accepts an empty value. As in etcdctl, that selects the default."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return param.default if param and value == "" else super().convert(value, param, ctx)


_KEY = click.argument("key", callback=parse_bytes)
_RANGE_END = click.argument("range_end", required=False, callback=parse_bytes)
_PREV_KV = click.option("--prev-kv", is_flag=True, help="Show the previous key and value too.")
_PUT_PARAMETERS = combined(
    _KEY,
    click.argument("value", required=False, callback=parse_bytes),
    _PREV_KV,
    click.option("--ignore-value", is_flag=True, help="Write a new version with the current value."),
    click.option("--ignore-lease", is_flag=True, help="Keep the key's current lease."),
    click.option(
        "--lease",
        callback=parse_lease_id,
        default="0",
        help="Delete the key when this lease ends.",
        metavar="ID",
    ),
)
_GET_PARAMETERS = combined(
    _KEY,
    _RANGE_END,
    PREFIX,
    FROM_KEY,
    click.option("--limit", type=INT64, default=0, help="Show at most this many keys; 0 means no limit."),
    click.option("--rev", type=INT64, default=0, help="Read at this revision; 0 means the latest."),
    click.option("--keys-only", is_flag=True, help="Show the keys without the values."),
    click.option("--count-only", is_flag=True, help="Show the number of keys."),
    click.option("--print-value-only", is_flag=True, help="Show the values without the keys."),
    click.option(
        "--sort-by",
        type=_ChoiceOrEmpty(_SORT_TARGETS, case_sensitive=False),
        default="key",
        help="Field to sort by.",
    ),
    click.option(
        "--order",
        type=_ChoiceOrEmpty(_ORDERS, case_sensitive=False),
        default=None,
        help="Direction to sort in.",
    ),
    consistency_option("Linearizable (l) or serializable (s) read."),
    click.option(
        "--min-mod-rev", type=INT64, default=0, help="Only keys modified at this revision or later."
    ),
    click.option(
        "--max-mod-rev", type=INT64, default=0, help="Only keys modified at this revision or earlier."
    ),
    click.option(
        "--min-create-rev", type=INT64, default=0, help="Only keys created at this revision or later."
    ),
    click.option(
        "--max-create-rev", type=INT64, default=0, help="Only keys created at this revision or earlier."
    ),
)
_DEL_PARAMETERS = combined(KEYS_TO_CHANGE, _PREV_KV)


# Requests


def _put_request(
    key: bytes, value: bytes | None, prev_kv: bool, ignore_value: bool, ignore_lease: bool, lease: int
) -> PutRequest:
    if ignore_value and value is not None:
        raise click.UsageError("put does not take a value when --ignore-value is set")
    if value is None and not ignore_value:
        raise click.UsageError("put needs a value")
    if ignore_lease and lease:
        raise click.UsageError("--lease and --ignore-lease are mutually exclusive")
    return put_request(
        key, value or b"", prev_kv=prev_kv, ignore_value=ignore_value, ignore_lease=ignore_lease, lease=lease
    )


def _get_request(
    key: bytes,
    range_end: bytes | None,
    prefix: bool,
    from_key: bool,
    limit: int,
    rev: int,
    keys_only: bool,
    count_only: bool,
    sort_by: str,
    order: str | None,
    consistency: Consistency,
    print_value_only: bool,
    min_mod_rev: int,
    max_mod_rev: int,
    min_create_rev: int,
    max_create_rev: int,
) -> RangeRequest:
    check_range(range_end, prefix, from_key)
    if keys_only and count_only:
        raise click.UsageError("--keys-only and --count-only are mutually exclusive")
    return range_request(
        key,
        range_end,
        prefix=prefix,
        from_key=from_key,
        limit=limit,
        revision=rev,
        keys_only=keys_only,
        count_only=count_only,
        sort_by="mod" if sort_by == "modify" else sort_by,  # type: ignore[arg-type]
        order=order or "none",  # type: ignore[arg-type]
        consistency=consistency,
        min_mod_revision=min_mod_rev,
        max_mod_revision=max_mod_rev,
        min_create_revision=min_create_rev,
        max_create_revision=max_create_rev,
    )


def _del_request(prev_kv: bool, **keys: Any) -> DeleteRangeRequest:
    key, range_end = keys_to_change(**keys)
    return delete_request(key, range_end=range_end, prev_kv=prev_kv)


TXN_LINES = {
    name: click.command(name, cls=Command, add_help_option=False)(parameters(build))
    for name, parameters, build in (
        ("put", _PUT_PARAMETERS, _put_request),
        ("get", _GET_PARAMETERS, _get_request),
        ("del", _DEL_PARAMETERS, _del_request),
    )
}
"""Variants of the commands that return the request instead of sending it. `clientctl.cli.keys.txn` parses its
lines with them."""


# Commands


_DASH_ADVICE = "a value that begins with a dash must follow two dashes: put KEY -- VALUE"


@subcommand(root, "put", formats=ALL_FORMATS, dash_advice=_DASH_ADVICE)
@_PUT_PARAMETERS
@click.option("--ttl", type=TTL, help="Delete the key after this many seconds, or a duration such as 1h.")
@IF_ABSENT
@IF_UNCHANGED
def _put(
    settings: Settings,
    value: bytes | None,
    ignore_value: bool,
    ttl: int | None,
    if_absent: bool,
    if_value: bytes | None,
    if_mod_rev: int | None,
    **parameters: Any,
) -> int:
    """If the value begins with a dash, put "--" before it.

    Exits with 1 if a condition is false, and shows what the key holds instead.
    """
    conditions = conditions_on(parameters["key"], if_value, if_mod_rev, if_absent=if_absent)
    if value is None and not ignore_value:
        value = _read_value(settings)
    request = _put_request(value=value, ignore_value=ignore_value, **parameters)
    if ttl and (request.lease or request.ignore_lease):
        raise click.UsageError("--ttl cannot be used with --lease or --ignore-lease")

    async def put(client: FastStartClient) -> PutResponse:
        if ttl:
            request.lease = (await client.lease_grant(ttl)).ID
        try:
            return await put_if(client, conditions, request)
        except ConditionIsFalse:
            if ttl:
                with suppress(KeyValueError):  # the lease has no key, and expires anyway
                    await client.lease_revoke(request.lease)
            raise
        except NotDone as error:
            lease_text = f"{parameters['lease']:x}"
            if LEASE_NOT_FOUND.matches(error) and re.fullmatch(_LIKE_SECONDS, lease_text):
                error.add_note(
                    f"--lease takes a lease ID. To keep the key for {lease_text} s, give --ttl {lease_text}."
                )
            raise

    try:
        _show_put(settings, with_fast_start(settings, put, writes=True))
    except ConditionIsFalse as failure:
        return _report_false_condition(failure)
    return DONE


def _report_false_condition(failure: ConditionIsFalse) -> int:
    say_error(f"the condition is false, so nothing was changed: {failure}")
    return NEGATIVE


def _read_value(settings: Settings) -> bytes:
    """Return the bytes on standard input. Raises click's UsageError."""
    if sys.stdin is not None and sys.stdin.isatty() and not settings.as_etcdctl:
        say("Type the value, and end it with Ctrl-D.")
    value = read_input(lambda stream: stream.read(VALUE_BYTES_MAX + 1))
    if len(value) > VALUE_BYTES_MAX:
        raise click.UsageError(f"the value on standard input is larger than {VALUE_BYTES_MAX} bytes")
    if settings.as_etcdctl and not value:
        raise click.UsageError("put command needs 1 argument and input from stdin or 2 arguments")
    if not value and not _is_input_an_empty_file():
        raise click.UsageError(
            "there is no VALUE, and standard input is empty; for an empty value: put KEY ''"
        )
    return value


def _is_input_an_empty_file() -> bool:
    """True if standard input is an empty regular file. Any other empty input more likely means a missing
    argument, or a pipe from a command that has failed."""
    with suppress(OSError):
        status = os.fstat(sys.stdin.fileno())
        return stat.S_ISREG(status.st_mode) and not status.st_size
    return False


@subcommand(root, "get", formats=ALL_FORMATS)
@_GET_PARAMETERS
@click.option("--raw", is_flag=True, help="Write exactly the bytes of one key's value, and no line break.")
def _get(settings: Settings, raw: bool, **parameters: Any) -> int:
    """The range is from KEY up to but excluding RANGE_END.

    Exits with 1 if you ask for a single key and it does not exist.
    """
    values_only = parameters["print_value_only"]
    if values_only and settings.write_out != "simple":
        raise click.UsageError("--print-value-only can only be used with simple output")
    request = _get_request(**parameters)
    if raw:
        return _get_raw(settings, request)
    output = range_output(settings, values_only=values_only, count_only=request.count_only)

    async def get(client: FastStartClient) -> int:
        if await _show_range(client, request, output) or request.range_end:
            return DONE
        if is_read_by_person(as_etcdctl=settings.as_etcdctl):
            await _suggest_prefix(client, request)
        return settings.negative

    return with_fast_start(settings, get)


def _get_raw(settings: Settings, request: RangeRequest) -> int:
    if request.range_end or request.keys_only or request.count_only:
        raise click.UsageError(
            "--raw writes the value of one key, so it takes no range, --keys-only or --count-only"
        )
    flags = typed_flags(click.get_current_context())
    if flags.get("hex") or flags.get("write_out", "simple") != "simple":
        raise click.UsageError("--raw cannot be used with --hex or --write-out")
    pairs = with_fast_start(settings, lambda client: client.execute_range(request)).kvs
    if pairs:
        write(pairs[0].value)
        return DONE
    say_error(f"{quoted(request.key)} does not exist")
    return NEGATIVE


async def _suggest_prefix(client: FastStartClient, failed_request: RangeRequest) -> None:
    """Suggest --prefix for a key that does not exist, if other keys begin with it or if it ends with a
    `*`."""
    if failed_request.key.endswith(b"*"):
        prefix = shlex.quote(failed_request.key.rstrip(b"*").decode(errors="replace"))
        say(f"There is no such key, and * is not a wildcard. Try: clientctl get {prefix} --prefix")
        return
    request = range_request(
        failed_request.key, prefix=True, count_only=True, revision=failed_request.revision
    )
    request.serializable = failed_request.serializable
    with suppress(KeyValueError):  # for example, the user may read only this one key
        if count := (await client.execute_range(request)).count:
            others = "another key begins" if count == 1 else f"{count:,} keys begin"
            say(f"There is no such key, but {others} with it: add --prefix.")


async def _show_range(client: FastStartClient, request: RangeRequest, output: RangeOutput) -> int:
    """Print each page of a range as it arrives, and return the number of keys in the range.

    Raises `NotDone`, whose text says whether the output is incomplete.
    """
    if output.needs_widths:
        async for page in PageReader(client.execute_range, request, None):
            output.measure(page)
            request.revision = request.revision or page.header.revision
    total_keys = shown_keys = 0
    try:
        async for page in PageReader(client.execute_range, request, None):
            write(output.page(page))
            total_keys = total_keys or page.count
            shown_keys += len(page.kvs)
    except NotDone as error:
        if shown_keys:
            error.outcome_note = f"; the output is incomplete: it ends after {shown_keys} keys"
        raise
    write(output.end())
    return total_keys


@subcommand(root, "del", formats=ALL_FORMATS)
@_DEL_PARAMETERS
@IF_UNCHANGED
def _del(settings: Settings, if_value: bytes | None, if_mod_rev: int | None, **parameters: Any) -> int:
    """Exits with 1 if a condition is false, and shows what the key holds instead."""
    request = _del_request(**parameters)
    conditions = conditions_on(request.key, if_value, if_mod_rev)
    if conditions and request.range_end:
        raise click.UsageError("--if-value and --if-mod-rev apply to one key, not to a range")
    if if_value == b"":  # most likely an unset variable
        raise click.UsageError("--if-value is empty; for a key with an empty value, give --if-mod-rev")
    try:
        reply = with_fast_start(settings, lambda client: delete_if(client, conditions, request), writes=True)
    except ConditionIsFalse as failure:
        return _report_false_condition(failure)
    _show_delete(settings, reply)
    return DONE


# Output


def _show_put(settings: Settings, reply: PutResponse) -> None:

    def table() -> bytes:
        previous = _pairs_table(settings, [reply.prev_kv]) if reply.HasField("prev_kv") else b""
        return _header_table(reply.header) + previous

    write_reply(
        settings, reply, lambda: replies.simple_put(reply, replies.show_as(hex=settings.hex)), table=table
    )


def _show_delete(settings: Settings, reply: DeleteRangeResponse) -> None:

    def table() -> bytes:
        previous = _pairs_table(settings, reply.prev_kvs) if reply.prev_kvs else b""
        return replies.table(("DELETED",), [[str(reply.deleted)]]) + previous

    write_reply(
        settings, reply, lambda: replies.simple_delete(reply, replies.show_as(hex=settings.hex)), table=table
    )


def _pairs_table(settings: Settings, pairs: Sequence[KeyValue]) -> bytes:
    rows = [replies.pair_row(pair, replies.show_as(hex=settings.hex)) for pair in pairs]
    return replies.table(replies.PAIR_HEADINGS, rows)


def _header_table(header: ResponseHeader) -> bytes:
    row = [f"{header.cluster_id:x}", f"{header.member_id:x}", str(header.revision), str(header.raft_term)]
    return replies.table(("CLUSTER ID", "MEMBER ID", "REVISION", "RAFT TERM"), [row])
