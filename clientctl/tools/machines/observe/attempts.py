"""A record, in the operator's setup directory, of an upgrade that may have changed no server.

The machines record an upgrade only once they have installed it, and an upgrade that fails earlier may not
even have reached them. Without this record, a rollback would then undo the previous, successful upgrade.

Functions may raise Refused or OSError.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Final

from clientctl.tools.machines.system_python.host import read_text, write_text

FILE: Final = ".attempted-upgrade"


def record(directory: Path, number: int | None = None) -> None:
    """Record an attempt. `number` is the number of the servers' last upgrade or rollback, once it is
    known."""
    write_text(directory / FILE, json.dumps({"number": number}))


def forget(directory: Path) -> None:
    (directory / FILE).unlink(missing_ok=True)


def changed_no_server(directory: Path, number: int) -> bool:
    """True if the last attempted upgrade has changed no server. That is so if `number`, the number of the
    servers' latest upgrade or rollback, is still the one that the attempt found."""
    if (text := read_text(directory / FILE)) is None:
        return False
    with suppress(ValueError, TypeError, KeyError):  # without a number, the attempt ended before any change
        return bool(json.loads(text)["number"] >= number)
    return True
