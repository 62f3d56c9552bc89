"""The flags that make `put` and `del` depend on what is stored."""

from collections.abc import Sequence
from typing import Final

import click

from clientctl.cli.options import INT64, combined, parse_bytes
lazy from clientctl.cli.fast_start.client import FastStartClient
lazy from clientctl.cli.output.quoting import quoted
lazy from clientctl.requests import compare, range_request, txn_request
lazy from raftd.shared.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
)

SHOWN_VALUE_BYTES: Final = 200

IF_ABSENT = click.option("--if-absent", is_flag=True, help="Only if the key does not exist.")
IF_UNCHANGED = combined(
    click.option("--if-value", callback=parse_bytes, metavar="VALUE", help="Only if the key has this value."),
    click.option(
        "--if-mod-rev",
        type=INT64,
        metavar="REVISION",
        help="Only if the key was last written at this revision, which `get -w json` shows as mod_revision.",
    ),
)


class ConditionIsFalse(Exception):
    """Nothing has changed. The text says what the key holds."""


def conditions_on(
    key: bytes, if_value: bytes | None, if_mod_rev: int | None, *, if_absent: bool = False
) -> list[Compare]:
    """Return the conditions that the flags ask for. Raises click's UsageError."""
    if if_absent and (if_value is not None or if_mod_rev is not None):
        raise click.UsageError("--if-absent cannot be used with --if-value or --if-mod-rev")
    revision = 0 if if_absent else if_mod_rev
    conditions = [] if if_value is None else [compare(key, "value", "=", if_value)]
    return conditions if revision is None else [*conditions, compare(key, "mod", "=", revision)]


async def put_if(client: FastStartClient, conditions: Sequence[Compare], request: PutRequest) -> PutResponse:
    """Execute the put if all conditions hold. Raises `ConditionIsFalse`, or the client's errors."""
    if not conditions:
        return await client.execute_put(request)
    return await _write_if(client, conditions, request, PutResponse())


async def delete_if(
    client: FastStartClient, conditions: Sequence[Compare], request: DeleteRangeRequest
) -> DeleteRangeResponse:
    """Execute the delete if all conditions hold. Raises `ConditionIsFalse`, or the client's errors."""
    if not conditions:
        return await client.execute_delete(request)
    return await _write_if(client, conditions, request, DeleteRangeResponse())


async def _write_if[Reply: (PutResponse, DeleteRangeResponse)](
    client: FastStartClient,
    conditions: Sequence[Compare],
    request: PutRequest | DeleteRangeRequest,
    reply: Reply,
) -> Reply:
    # The key is read separately if the condition fails. With a read inside, the transaction's reply could be
    # large, and the fast start would have to hand over to the full client.
    txn_reply = await client.execute_txn(txn_request(conditions, [request]))
    if txn_reply.responses:  # the conditions hold
        response = txn_reply.responses[0]
        reply.CopyFrom(
            response.response_put if isinstance(reply, PutResponse) else response.response_delete_range
        )
        reply.header.CopyFrom(txn_reply.header)
        return reply
    if pairs := (await client.execute_range(range_request(request.key))).kvs:
        stored = pairs[0]
        value = quoted(stored.value[:SHOWN_VALUE_BYTES]) + "…" * (len(stored.value) > SHOWN_VALUE_BYTES)
        raise ConditionIsFalse(
            f"{quoted(stored.key)} has the value {value} and mod revision {stored.mod_revision}"
        )
    raise ConditionIsFalse(f"{quoted(request.key)} does not exist")
