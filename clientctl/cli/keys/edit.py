"""The `edit` command."""

import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import Final

import click

from clientctl.cli.command import subcommand
from clientctl.cli.fast_start.driver import with_fast_start
from clientctl.cli.keys.conditions import ConditionIsFalse, conditions_on, put_if
from clientctl.cli.options import parse_name
from clientctl.cli.output.streams import DONE, NEGATIVE, NOT_DONE, say, say_error, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
lazy from clientctl.requests import put_request, range_request
lazy from raftd.shared.pb.kv_pb2 import KeyValue

_EXTENSION: Final = rb"\.\w{1,8}\Z"


@subcommand(root, "edit")
@click.argument("key", callback=parse_name)
def _edit(settings: Settings, key: bytes) -> int:
    """It opens $VISUAL or $EDITOR, and saves the result only if nobody else has written the key meanwhile.
    The key keeps its lease, and a missing key is created. A line break that the editor adds at the end is
    dropped. A draft that could not be saved is kept, and its file is named.

    Exits with 1 if someone else has changed the key.
    """
    reply = with_fast_start(settings, lambda client: client.execute_range(range_request(key)))
    stored = reply.kvs[0] if reply.kvs else KeyValue(key=key)
    try:
        draft = _new_draft(stored)
    except OSError as error:
        say_error(f"cannot write a temporary file: {error}; set TMPDIR to another directory")
        return NOT_DONE
    status = None
    try:
        status = _edit_and_save(settings, stored, draft)
    finally:
        if status == DONE or not _is_changed(draft, stored):
            shutil.rmtree(draft.parent, ignore_errors=True)
        else:
            say(f"Your draft is kept in {shlex.quote(str(draft))}")
    return status


def _new_draft(stored: KeyValue) -> Path:
    # The directory also keeps the editor's swap and backup files private, and they are deleted with it.
    directory = Path(tempfile.mkdtemp(prefix="clientctl-edit-"))
    extension = re.search(_EXTENSION, stored.key)  # for the editor's highlighting
    draft = directory / f"value{extension[0].decode() if extension else ''}"
    draft.touch(0o600)
    draft.write_bytes(stored.value)
    return draft


def _edit_and_save(settings: Settings, stored: KeyValue, draft: Path) -> int:
    try:
        click.edit(filename=str(draft))
        value = _value_in(draft, stored)
    except (click.ClickException, OSError, ValueError) as error:
        say_error(f"{error}; nothing was changed")
        return NOT_DONE
    if value == stored.value:
        say("The value is unchanged.")
        return DONE
    request = put_request(stored.key, value, ignore_lease=bool(stored.lease))
    unchanged = conditions_on(stored.key, None, stored.mod_revision)
    try:
        with_fast_start(settings, lambda client: put_if(client, unchanged, request), writes=True)
    except ConditionIsFalse as false_condition:
        say_error(f"the key has changed meanwhile, so nothing was saved: {false_condition}")
        return NEGATIVE
    write(b"OK\n")
    return DONE


def _value_in(draft: Path, stored: KeyValue) -> bytes:
    """Return the draft's value, without the final line break that the editor may have added."""
    value = draft.read_bytes()
    return value if stored.value.endswith(b"\n") else re.sub(rb"\r?\n\Z", b"", value)


def _is_changed(draft: Path, stored: KeyValue) -> bool:
    try:
        return _value_in(draft, stored) != stored.value
    except OSError:
        return draft.exists()
