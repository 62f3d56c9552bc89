"""The checks that a mirror makes before it writes anything."""

import secrets
from contextlib import suppress
from typing import Final

from clientctl.client import Client
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.recipes.comparison import PairReader
from clientctl.recipes.mirror.prefixes import Prefixes, printable
from clientctl.recipes.mirror.side import Side
from raftd.shared import errors

_PROBE_TTL_S: Final = 600
"""The TTL of the lease that shows whether two clients reach the same cluster. It is revoked at once."""


class OwnSource(InvalidRequest):
    """The mirror would replicate its own writes."""


class OtherKeys(InvalidRequest):
    """The destination has keys that the source lacks."""


async def refuse_own_source(
    source: Client, destination: Client, prefixes: Prefixes, destination_id: int
) -> None:
    """Raise `OwnSource` if the mirror would see its own writes as changes of the source."""
    if not prefixes.overlap:
        return
    reply = await source.get(prefixes.source or b"\0", count_only=True)
    if reply.header.cluster_id != destination_id:
        return
    # Two etcd clusters have the same id if they were started with the same flags. So grant a lease at the
    # destination, and see whether the source has it.
    probe = await destination.lease_grant(_PROBE_TTL_S, lease_id=1 + secrets.randbits(62))
    is_same_cluster = await source.lease_time_to_live(probe.ID)
    with suppress(KeyValueError):  # if this fails, the lease expires by itself
        await destination.lease_revoke(probe.ID)
    if is_same_cluster:
        raise OwnSource(errors.FAILED_PRECONDITION, "the destination is the source itself")


async def refuse_other_keys(source: Side, destination: Side, prefixes: Prefixes, revision: int) -> None:
    """Raise `OtherKeys` if the destination has keys that the source lacks at `revision`."""
    copies = PairReader(destination.client.get_pages(prefixes.destination, prefix=True, keys_only=True))
    originals = PairReader(
        source.client.get_pages(prefixes.source, prefix=True, revision=revision, keys_only=True)
    )
    if (copy := await destination.retry(copies.next)) is None:
        return
    original = await source.retry(originals.next)
    count = 0
    example = b""
    # Both lists of keys are sorted, so one pass over each is enough.
    while copy is not None:
        source_key = prefixes.at_source(copy.key)
        while original is not None and original.key < source_key:
            original = await source.retry(originals.next)
        if original is None or original.key != source_key:
            count += 1
            example = example or copy.key
        copy = await destination.retry(copies.next)
    if count:
        keys = (
            f"{count:,} keys that the source lacks, such as" if count > 1 else "a key that the source lacks:"
        )
        raise OtherKeys(errors.FAILED_PRECONDITION, f"the destination has {keys} {printable(example)}")
