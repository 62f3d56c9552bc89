"""Helpers for commands that make a single call to the Auth service."""

from collections.abc import Callable, Iterable
from typing import Any

from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.output.formats import write_reply
from clientctl.cli.output.streams import DONE
from clientctl.cli.settings import Settings


def show(settings: Settings, method: str, simple: Callable[[Any], bytes], **fields: object) -> int:
    """Run a read-only auth command. `simple` formats the reply."""
    reply = with_fast_start(settings, lambda client: client.call_auth(method, **fields))
    write_reply(settings, reply, lambda: simple(reply))
    return DONE


def change(settings: Settings, method: str, done: str, **fields: object) -> int:
    """Run an auth command that makes one change, and print `done`."""
    reply = with_fast_start(settings, lambda client: client.call_auth(method, **fields), writes=True)
    write_reply(settings, reply, lambda: f"{done}\n".encode("utf-8", "surrogateescape"))
    return DONE


def one_per_line(names: Iterable[str]) -> bytes:
    return "".join(f"{name}\n" for name in names).encode()
