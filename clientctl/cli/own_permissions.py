"""Tells a user who was denied a request which keys they may use."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.errors import KeyValueError
from clientctl.tools.permissions import permissions_of, user_name
from raftd.shared.pb.auth_pb2 import Permission

SHOWN_RANGES_MAX: Final = 10
"""The most key ranges that are shown for each kind of access."""
_VERBS: Final = {Permission.READWRITE: "read and write", Permission.READ: "read", Permission.WRITE: "write"}


async def explain_denial(error: Exception, client: Client, settings: Settings) -> None:
    """Attach the caller's permissions to `error` as a note, if the server reveals them within the timeout."""
    with trio.move_on_after(settings.timeout), suppress(KeyValueError, OSError, ValueError):
        name = await user_name(settings.user_name, settings.cert)
        if (permissions := await permissions_of(client, name)) is None:
            return  # the user has all permissions, so the denial has another cause
        error.add_note(
            f"The user {name} may {describe(permissions)}. Granting more, like all administration, requires "
            "the root role."
        )


def describe(permissions: Sequence[Permission]) -> str:
    """Return what the permissions allow, such as "read the keys with the prefix 'app/'"."""
    clauses = []
    for access, verb in _VERBS.items():
        ranges = sorted(
            {
                (permission.key, permission.range_end)
                for permission in permissions
                if permission.permType == access
            }
        )
        shown = [_keys(key, end) for key, end in ranges[:SHOWN_RANGES_MAX]]
        if len(ranges) > len(shown):
            shown.append(f"and {len(ranges) - len(shown)} more")
        if shown:
            clauses.append(f"{verb} {', '.join(shown)}")
    return "; and ".join(clauses) or "use no keys"


def _keys(key: bytes, end: bytes) -> str:
    if not end:
        return f"the key {_quoted(key)}"
    if end == b"\0":
        return "all keys" if key in (b"", b"\0") else f"all keys from {_quoted(key)}"
    if (key, end) == key_range(key, None, prefix=True, from_key=False):
        return f"the keys with the prefix {_quoted(key)}"
    return f"the keys from {_quoted(key)} up to {_quoted(end)}"


def _quoted(key: bytes) -> str:
    try:
        return repr(key.decode())
    except UnicodeDecodeError:
        return repr(key).removeprefix("b")
