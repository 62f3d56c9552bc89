"""Encodes and decodes the payloads that `raftd.kv.schema.log_entry` describes."""

from collections.abc import Sequence
from typing import Final

import msgspec

from raftd.kv.limits import MAX_COMMANDS_PER_ENTRY
from raftd.kv.schema.log_entry import (
    CHECKPOINTS_FORMAT,
    COMMANDS_FORMAT,
    DECODERS,
    PAYLOAD_FORMAT,
    PRUNING_FORMAT,
    RENEWALS_FORMAT,
    TOKEN_KEYS_FORMAT,
    USERS_FORMAT,
    WRITE_SETS_FORMAT,
    Group,
    Kind,
    NewerFormat,
    Payload,
    WriteSet,
)
from raftd.kv.schema.write_batch import is_consistent
from raftd.shared.encoding.msgpack_packer import pack

_FORMAT_AT: Final = 1
"""The offset of the format number in a payload, after the array's header."""
_KINDS: Final = bytes(Kind)
_COMPACTING: Final = tuple(
    pack((version, True, *fields))[:3]
    for version, fields in (
        (COMMANDS_FORMAT, (0, ())),
        (WRITE_SETS_FORMAT, (0, (), 0, ())),
        (USERS_FORMAT, (0, (), 0, (), ())),
        (RENEWALS_FORMAT, (0, (), 0, (), ())),
        (TOKEN_KEYS_FORMAT, (0, (), 0, (), ())),
        (CHECKPOINTS_FORMAT, (0, (), 0, (), ())),
        (PRUNING_FORMAT, (0, (), 0, (), ())),
    )
)
"""The possible first bytes of a payload that contains a COMPACT command."""


def encode_payload(
    cluster_time_ms: int,
    groups: Sequence[Group],
    revision: int = 0,
    write_sets: Sequence[WriteSet] = (),
    users: Sequence[str] = (),
) -> bytes:
    """Encode the fields of a `Payload`."""
    kinds = b"".join([group.kinds for group in groups])
    count = len(kinds) + sum([len(write_set.sequences) for write_set in write_sets])
    assert count <= MAX_COMMANDS_PER_ENTRY, count
    assert cluster_time_ms >= 0, cluster_time_ms
    return pack((PRUNING_FORMAT, Kind.COMPACT in kinds, cluster_time_ms, groups, revision, write_sets, users))


def compacts(payload: bytes) -> bool:
    """True if a payload has a COMPACT command. This looks only at its first bytes."""
    return payload.startswith(_COMPACTING)


def changes_policy(payload: bytes) -> bool:
    """True if a payload has a command that may change users or roles. Raises NewerFormat."""
    return any(Kind.AUTH in group.kinds for group in decode_payload(payload).groups)


def decode_payload(payload: bytes) -> Payload:
    """Decode a payload of any known format. Raises NewerFormat."""
    version = payload[_FORMAT_AT]
    if version not in DECODERS:
        raise NewerFormat(f"log entry of format {version}, this program knows {PAYLOAD_FORMAT}")
    try:
        # The first two elements are the format and the flag `compacts`, which `Payload` does not keep.
        decoded = Payload(*DECODERS[version].decode(payload)[2:])
    except msgspec.DecodeError:
        raise NewerFormat("a log entry of unknown shape") from None
    for _, _, sequences, kinds, keys, requests in decoded.groups:
        if unknown := kinds.translate(None, _KINDS):
            raise NewerFormat(f"commands of kinds {set(unknown)}, which this program does not know")
        if not len(sequences) == len(kinds) == len(keys) == len(requests):
            raise NewerFormat("a log entry of unknown shape")
    if not all(is_consistent(write_set) for write_set in decoded.write_sets) or (
        decoded.users and len(decoded.users) != len(decoded.groups)
    ):
        raise NewerFormat("a log entry of unknown shape")
    return decoded
